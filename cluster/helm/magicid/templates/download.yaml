{{- define "magicid.downloadPod" -}}
metadata:
  {{- include "magicid.podMetadata" . | nindent 2 }}
spec:
  restartPolicy: Never
  {{- include "magicid.podSpec" . | nindent 2 }}
  containers:
    - {{ include "magicid.downloadContainer" . | indent 6 | trim }}
  volumes: {{- (include "magicid.storage" . | fromYaml).volumes | toYaml | nindent 4 }}
{{- end }}

{{- if and .Values.models.download (ne .Values.mode "one-machine") }}
{{- $pod := include "magicid.downloadPod" (dict "root" . "component" "download" "pod" .Values.head) }}
{{- $template := include "magicid.podTemplate" (list . $pod) }}
# A Job's pod cannot be changed, so each version of the pod gets a Job with another name.
apiVersion: batch/v1
kind: Job
{{ include "magicid.metadata" (list . (print .Release.Name "-download-" (sha256sum $template | trunc 8))) }}
spec:
  template: {{- $template | nindent 4 }}
{{- end }}
