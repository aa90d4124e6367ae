# The node image: one static binary and its licences. docker/pack prepares the build context,
# including the empty directory `data`.
FROM scratch

COPY tollgate /tollgate
COPY licences /licences
# The data directory. A volume, so the root can be read-only.
COPY --chown=65532:65532 data /var/lib/tollgate
VOLUME /var/lib/tollgate
# Output directory for `tollgate keygen` and `tollgate certs`.
COPY --chown=65532:65532 data /run/tollgate

USER 65532:65532
WORKDIR /var/lib/tollgate
EXPOSE 7600/tcp 7601/udp

# A node is healthy once it has received its counters. After that its health does not depend on peers.
HEALTHCHECK --interval=2s --timeout=2s --start-period=10s --retries=3 CMD ["/tollgate", "health"]

ENTRYPOINT ["/tollgate"]
