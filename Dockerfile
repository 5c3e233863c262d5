# An image for `geartrain join`; see docs/train/operations.md. It has been linted, but has never been built.
FROM python:3.11-slim-bookworm

# Triton compiles its kernels' launchers when a script first uses them, as with torch.compile.
# hadolint ignore=DL3008
RUN apt-get update && apt-get install --yes --no-install-recommends gcc g++ libc6-dev && rm -rf /var/lib/apt/lists/*

COPY pyproject.toml README.md LICENSE NOTICE /src/
COPY geartrain /src/geartrain
# Add the packages that your scripts import. PyTorch's wheels include CUDA, so the host needs only the driver.
# hadolint ignore=DL3013
RUN pip install --no-cache-dir '/src[transformers]' && useradd --create-home --uid 1000 trainer

USER 1000
WORKDIR /home/trainer
ENTRYPOINT ["geartrain"]
# Without an invite, `join` uses the one that an earlier container has saved in the same volume.
CMD ["join"]
