# The demo service for compose.sidecar.yml. Build it with `docker/build --demo`.
FROM scratch
COPY tollgate-demo /tollgate-demo
USER 65532:65532
EXPOSE 8080/tcp
ENTRYPOINT ["/tollgate-demo"]
