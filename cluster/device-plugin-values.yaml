# Helm values for NVIDIA's device plugin (the chart nvidia-device-plugin). Without the last toleration, the plugin does
# not start on an eight-GPU node, which is then billed but offers no GPU. Helm replaces lists, so the defaults are repeated.
tolerations:
  - {key: CriticalAddonsOnly, operator: Exists}
  - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
  - {key: magicid/eight-gpus, operator: Exists, effect: NoSchedule}
