# syntax=docker/dockerfile:1
# One image for every role: `docker build -f deploy/Dockerfile -t holdfast .` at the root.
# The binary is built with the `dist` Cargo profile (fat LTO, one codegen unit).
# The console's built files are committed, so no Node is needed.

FROM rust:1.95-slim-bookworm AS build
WORKDIR /src
COPY . .
# What holdfast_build_info tells: --build-arg HOLDFAST_COMMIT="$(git rev-parse --short HEAD)".
ARG HOLDFAST_COMMIT=unknown
# Dependencies are downloaded and compiled once: both caches outlive a change of the sources.
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked \
    cargo build --profile dist --locked --package holdfast-cli \
    && install -m 0755 target/dist/holdfast /usr/local/bin/holdfast

FROM debian:bookworm-slim
LABEL org.opencontainers.image.title="holdfast" \
      org.opencontainers.image.description="A sharded, strongly consistent key-value store (built with the dist profile)" \
      org.opencontainers.image.licenses="Apache-2.0"
# A number, not a name, so that Kubernetes can see that it is not root. Volumes take over the owner of this folder.
RUN groupadd --gid 10001 holdfast \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/holdfast --shell /usr/sbin/nologin holdfast \
    && install -d -o 10001 -g 10001 -m 0750 /var/lib/holdfast /var/lib/holdfast/data /pki/authority /pki/operators \
    && install -d -o 10001 -g 10001 -m 0755 /pki/nodes
COPY --chmod=0755 deploy/image/drain-store deploy/image/found-or-join deploy/image/make-certificates deploy/image/probe /usr/local/bin/
COPY --from=build /usr/local/bin/holdfast /usr/local/bin/holdfast
USER 10001:10001
WORKDIR /var/lib/holdfast
VOLUME /var/lib/holdfast
# Placement 7410 and 7450, stores 7420 and 7460, routers 7400; the second of two is RPC.
EXPOSE 7400 7410 7420 7450 7460
# The role is known from what runs; see the script.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 CMD ["probe"]
# It handles SIGTERM and SIGINT itself, as process 1 too, and the roles start no children: no init is needed.
STOPSIGNAL SIGTERM
ENTRYPOINT ["holdfast"]
CMD ["--help"]
