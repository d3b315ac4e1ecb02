# syntax=docker/dockerfile:1

# Builds Kvorum in the Rust image, and runs it on slim Debian as an unprivileged user.
#
#   docker build -t kvorum .
#   docker run --rm -p 127.0.0.1:6379:6379 kvorum
#
# For a three-node cluster, see compose.yaml.

FROM rust:1.100-slim-bookworm AS build

# jemalloc is built from C with make; BLAKE3 has parts in C and assembly. Python collects the
# licence notices.
RUN apt-get update \
    && apt-get install -y --no-install-recommends build-essential python3 \
    && rm -rf /var/lib/apt/lists/*

WORKDIR /src
COPY . .

# Cache the registry and the compiled crates between builds, outside the image.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --release --locked --bin kvorum \
    && cp target/release/kvorum /usr/local/bin/kvorum \
    && python3 scripts/package/notices.py "$(rustc --print host-tuple)" >/copyright

FROM debian:bookworm-slim

LABEL org.opencontainers.image.title="Kvorum" \
      org.opencontainers.image.description="A replicated key-value store that speaks the Redis protocol" \
      org.opencontainers.image.licenses="Apache-2.0"

# The preStop hook in scripts/package/kubernetes.yaml uses curl to read the replica count.
# `kvorum import rediss://…` needs the public certificate authorities.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/*

# The ids are fixed, so that a volume keeps its owner across images.
RUN groupadd --gid 10001 kvorum \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /data --shell /usr/sbin/nologin kvorum \
    && install --directory --owner=kvorum --group=kvorum --mode=0700 /data

COPY --from=build /usr/local/bin/kvorum /usr/local/bin/kvorum
COPY LICENSE /usr/share/doc/kvorum/LICENSE
COPY --from=build /copyright /usr/share/doc/kvorum/copyright

# Listen on all of the container's addresses. Set KVORUM_REQUIREPASS and KVORUM_SECRET before you
# publish the ports to an untrusted network. Values move to disk before the memory limit is reached.
ENV KVORUM_BIND="0.0.0.0 -::" \
    KVORUM_MAXMEMORY=60% \
    KVORUM_DATA_DIR=/data

# The data directory.
VOLUME /data
WORKDIR /data
# A number, because Kubernetes cannot check `runAsNonRoot` against a name.
USER 10001:10001

# The client port and the peer port.
EXPOSE 6379 16379

# SIGTERM (docker stop) shuts a node down gracefully: in-flight requests are answered first.
HEALTHCHECK --interval=10s --timeout=4s --start-period=10s --retries=3 \
    CMD ["kvorum", "health"]

ENTRYPOINT ["kvorum"]
CMD ["server"]
