# Adds a node to each pod of your Deployments, except those labelled tollgate/sidecar: "false". See README.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources: [peers.yaml, environment.yaml]
configurations: [references.yaml]

configMapGenerator:
  - name: tollgate-node
    files: [node.toml]

patches:
  - path: sidecar.yaml
    target: { kind: Deployment, labelSelector: tollgate/sidecar!=false }

# A patch would have to know the name of your container.
replacements:
  - source: { kind: ConfigMap, name: tollgate-environment, fieldPath: url }
    targets:
      - select: { kind: Deployment, labelSelector: tollgate/sidecar!=false }
        fieldPaths: ["spec.template.spec.containers.0.env.[name=TOLLGATE_URL].value"]
        options: { create: true }
  - source: { kind: ConfigMap, name: tollgate-environment, fieldPath: token }
    targets:
      - select: { kind: Deployment, labelSelector: tollgate/sidecar!=false }
        fieldPaths: ["spec.template.spec.containers.0.env.[name=TOLLGATE_TOKEN].valueFrom"]
        options: { create: true }
