apiVersion: v2
name: magicid
description: Train and serve per-person video LoRAs, in one pod or on KubeRay.
version: 0.12.0
appVersion: 0.12.0
annotations:
  magicid/ray-version: 2.61.0  # the image's version, by which KubeRay chooses probes and start options
