# syntax=docker/dockerfile:1
# Build the image from the repository root:
#     docker build -f deploy/Dockerfile -t holdfast .
# With `--build-arg BINARY=prebuilt`, it takes ./holdfast, as in a release archive, and compiles
# nothing.
ARG BINARY=compiled
ARG BASE=debian:bookworm-slim

# The console's build output is committed, so Node is not needed.
FROM rust:1.95-slim-bookworm AS compiled
WORKDIR /src
COPY . .
# Reported in holdfast_build_info: --build-arg HOLDFAST_COMMIT="$(git rev-parse --short HEAD)".
ARG HOLDFAST_COMMIT=unknown
# Both caches survive source changes, so dependencies are downloaded and compiled only once.
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked \
    cargo build --profile dist --locked --package holdfast-cli \
    && install -m 0755 target/dist/holdfast /holdfast

FROM scratch AS prebuilt
COPY --chmod=0755 holdfast /holdfast

# hadolint ignore=DL3006
FROM ${BINARY} AS binary

# hadolint ignore=DL3006
FROM ${BASE}
# Backups to S3 need the current public CAs. The Helm chart needs curl and openssl.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl openssl \
    && rm -rf /var/lib/apt/lists/*
LABEL org.opencontainers.image.title="holdfast" \
      org.opencontainers.image.description="A sharded, strongly consistent key-value store" \
      org.opencontainers.image.licenses="Apache-2.0"
# Use a numeric user ID so that Kubernetes can verify that it is not root. Volumes inherit the owner
# of these directories.
RUN groupadd --gid 10001 holdfast \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/holdfast \
        --shell /usr/sbin/nologin holdfast \
    && install -d -o 10001 -g 10001 -m 0750 /var/lib/holdfast /backups \
        /pki/authority /pki/operators \
    && install -d -o 10001 -g 10001 -m 0755 /pki/nodes
COPY --chmod=0755 deploy/image/make-certificates /usr/local/bin/
COPY LICENSE deploy/notices/THIRD-PARTY-NOTICES.txt /usr/share/doc/holdfast/
COPY --from=binary /holdfast /usr/local/bin/holdfast
USER 10001:10001
WORKDIR /var/lib/holdfast
VOLUME /var/lib/holdfast
# Clients, the admin API and console, store HTTP, placement RPC and store RPC.
EXPOSE 7400 7410 7420 7450 7451
# No init process is needed: holdfast handles SIGTERM and SIGINT even as PID 1, and a server starts
# no child processes.
STOPSIGNAL SIGTERM
ENTRYPOINT ["holdfast"]
CMD ["--help"]
