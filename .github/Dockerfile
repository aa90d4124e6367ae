# What .ci/install requires, for .ci/hosted. Rust is pinned, so that a new lint cannot fail an unrelated change.
FROM rust:1.100-bookworm

COPY --from=node:20-bookworm-slim /usr/local /usr/local
COPY --from=mambaorg/micromamba:2.9.0 /bin/micromamba /usr/local/bin/
COPY --from=docker:29-cli /usr/local/bin/docker /usr/local/bin/
COPY --from=docker:29-cli /usr/local/libexec/docker /usr/local/libexec/docker

RUN rustup component add clippy rustfmt
RUN apt-get update && apt-get install -y --no-install-recommends iproute2 nftables procps python3-venv
# The checkout belongs to the runner's user.
RUN git config --system safe.directory '*'
ENV CARGO_INCREMENTAL=0 LANG=C.UTF-8
