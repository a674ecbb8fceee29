# syntax=docker/dockerfile:1
# One image for all roles. Build it from the repository root:
#     docker build -f deploy/Dockerfile -t holdfast .
# The binary is built with the `dist` Cargo profile (fat LTO, one codegen unit). The console's build
# output is committed, so Node is not needed.

FROM rust:1.95-slim-bookworm AS build
WORKDIR /src
COPY . .
# Reported in holdfast_build_info: --build-arg HOLDFAST_COMMIT="$(git rev-parse --short HEAD)".
ARG HOLDFAST_COMMIT=unknown
# Both caches survive source changes, so dependencies are downloaded and compiled only once.
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked \
    cargo build --profile dist --locked --package holdfast-cli \
    && install -m 0755 target/dist/holdfast /usr/local/bin/holdfast

FROM debian:bookworm-slim
# Backups to S3 need the public CAs.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
LABEL org.opencontainers.image.title="holdfast" \
      org.opencontainers.image.description="A sharded, strongly consistent key-value store (built with the dist profile)" \
      org.opencontainers.image.licenses="Apache-2.0"
# Use a numeric user ID so that Kubernetes can verify that it is not root. Volumes inherit the owner
# of these directories.
RUN groupadd --gid 10001 holdfast \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/holdfast \
        --shell /usr/sbin/nologin holdfast \
    && install -d -o 10001 -g 10001 -m 0750 /var/lib/holdfast /var/lib/holdfast/data \
        /pki/authority /pki/operators \
    && install -d -o 10001 -g 10001 -m 0755 /pki/nodes
COPY --chmod=0755 deploy/image/bootstrap-or-join \
    deploy/image/make-certificates deploy/image/probe /usr/local/bin/
COPY --from=build /usr/local/bin/holdfast /usr/local/bin/holdfast
USER 10001:10001
WORKDIR /var/lib/holdfast
VOLUME /var/lib/holdfast
# Router: 7400. Placement: 7410 (HTTP) and 7450 (RPC). Store: 7420 (HTTP) and 7460 (RPC).
EXPOSE 7400 7410 7420 7450 7460
# The probe script infers the role's address from the environment.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 CMD ["probe"]
# No init process is needed: holdfast handles SIGTERM and SIGINT even as PID 1, and the roles start
# no child processes.
STOPSIGNAL SIGTERM
ENTRYPOINT ["holdfast"]
CMD ["--help"]
