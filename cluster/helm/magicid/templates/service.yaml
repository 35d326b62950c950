{{- if eq .Values.mode "cluster" }}
{{- $configText := .Files.Get "files/serve-config.yaml" }}
{{- $config := fromYaml $configText }}
{{- $_ := set (first $config.applications) "args" (include "magicid.settings" . | fromYaml) }}
{{- /* An unchanged configuration keeps its comments. */}}
{{- if not (deepEqual $config (fromYaml $configText)) }}{{ $configText = toYaml $config }}{{ end }}
# The endpoint. Changing only serveConfigV2 updates it in place. Changing rayClusterConfig starts a second cluster, and
# both claim videos from the same database. KubeRay ignores new counts and tolerations, unless the pods' annotation
# magicid/revision changes too.
apiVersion: ray.io/v1
kind: RayService
{{ include "magicid.metadata" (list . .Release.Name) }}
spec:
  upgradeStrategy:
    {{- if eq .Values.ingress.type "istio" }}
    type: NewClusterWithIncrementalUpgrade
    clusterUpgradeOptions:
      gatewayClassName: {{ include "magicid.gatewayClass" . }}
      maxSurgePercent: 50  # the new cluster starts at half its size; old replicas keep their GPUs until they finish
      stepSizePercent: 25  # divides only the HTTP requests, because new replicas claim videos from the whole queue
      intervalSeconds: 300  # pause between steps, for replicas to load the model and for errors to appear
    {{- else }}
    type: NewCluster
    {{- end }}
  # The old cluster is deleted this long after all traffic has moved, so that its videos and uploads can finish.
  rayClusterDeletionDelaySeconds: {{ include "magicid.shutdownSeconds" . | add 300 }}
  serveConfigV2: |
    {{- trim $configText | nindent 4 }}
  rayClusterConfig:
    {{- include "magicid.rayCluster" (dict "root" . "component" "serve") | nindent 4 }}
{{- end }}
