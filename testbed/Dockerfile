# Seam's image where public images can be pulled and Rust is not installed.
# `testbed/packages/image` says what is in it, and makes the same without a registry.
FROM rust:1.95-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends python3
WORKDIR /src
COPY . .
# The commit that the programs name; without it they name a hash of their sources.
ARG SEAM_COMMIT=
RUN testbed/packages/image --rootfs /rootfs.tar && mkdir /rootfs && tar -C /rootfs -x -f /rootfs.tar

FROM scratch
COPY --from=build /rootfs /
USER 10001:10001
ENV PATH=/usr/bin:/bin
CMD ["seam-agent", "--config", "/etc/seam/agent.toml"]
