# An image with brickd, mortar and mount.mortar:
#
#   docker build --tag mortar --file packaging/Dockerfile .
#
# packaging/compose.yml lists the capabilities and devices that its containers need.
ARG RUST_IMAGE=rust:1.95-bookworm
ARG DEBIAN_IMAGE=debian:bookworm-slim

FROM ${RUST_IMAGE} AS build
WORKDIR /mortar
COPY . .
ENV CARGO_PROFILE_RELEASE_STRIP=symbols
RUN cargo build --release --locked --package brickd --package mortar --package mount-mortar

FROM ${DEBIAN_IMAGE}
COPY --from=build /mortar/target/release/brickd /mortar/target/release/mortar /usr/bin/
COPY --from=build /mortar/target/release/mount-mortar /usr/sbin/mount.mortar
EXPOSE 24017
CMD ["brickd"]
