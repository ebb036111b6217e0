# Builds Seam's image on hosts that can pull public images and have no Rust toolchain.
# `testbed/packages/image` defines its contents, and builds the same image without a registry.
FROM rust:1.100-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends \
    python3 libibverbs-dev librdmacm-dev libclang-dev pkg-config ibverbs-providers
WORKDIR /src
COPY . .
# The commit that the programs report in their version; without it they report a hash of their sources.
ARG SEAM_COMMIT=
# The Cargo profile. The Compose files pass `dev` by default.
ARG SEAM_PROFILE=dist
RUN testbed/packages/image --rootfs /rootfs.tar && mkdir /rootfs && tar -C /rootfs -x -f /rootfs.tar

FROM scratch
COPY --from=build /rootfs /
USER 10001:10001
ENV PATH=/usr/bin:/bin
CMD ["seam-agent", "--config", "/etc/seam/agent.toml"]
