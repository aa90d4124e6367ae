# Keeps the nodes' seed right under a namePrefix or nameSuffix.
nameReference:
  - kind: Service
    fieldSpecs:
      - kind: Deployment
        path: spec/template/metadata/annotations/tollgate\/peers
