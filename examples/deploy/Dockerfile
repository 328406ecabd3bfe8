# syntax=docker/dockerfile:1
# An image with only the program, which runs as an unprivileged user.
#
#   docker build -f examples/deploy/Dockerfile -t conveyor-raft:0.2.0 .
#
# Mount a volume with ext4 or XFS at /var/lib/conveyor-raft for the data. Peers use QUIC: publish port 50052 as UDP.
#
# With `--build-context build=DIR`, the image takes the program DIR/conveyor-raft, and nothing is compiled.
ARG BASE=debian:bookworm-slim

FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --release --locked --bin conveyor-raft \
    && cp target/release/conveyor-raft /conveyor-raft

FROM $BASE
COPY --from=build /conveyor-raft /usr/local/bin/conveyor-raft
RUN useradd --system --uid 10001 --home-dir /var/lib/conveyor-raft --create-home conveyor-raft
# Under Conveyor's operator, see conveyor-cluster.yaml.
ARG RUN_AS=10001:10001
USER $RUN_AS
# A VOLUME here would hide a missing mount, without which a node refuses to begin its log.
EXPOSE 50051/tcp 50052/udp 9090/tcp
# SIGTERM transfers leadership and closes the log.
STOPSIGNAL SIGTERM
ENTRYPOINT ["conveyor-raft"]
# Settings come from variables, or from a file named by --config or CONVEYOR_RAFT_CONFIG.
CMD ["serve"]
