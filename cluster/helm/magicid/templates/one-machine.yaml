{{- define "magicid.machinePod" -}}
{{- $storage := include "magicid.storage" . | fromYaml -}}
metadata:
  {{- include "magicid.podMetadata" . | nindent 2 }}
spec:
  {{- include "magicid.podSpec" . | nindent 2 }}
  shareProcessNamespace: true  # the pause container then reaps Ray's orphaned processes
  terminationGracePeriodSeconds: 120  # unfinished videos and trainings resume in the next pod
  {{- if .root.Values.models.download }}
  initContainers:  # a separate Job could bind the volume to a node that cannot run this pod
    - {{ include "magicid.downloadContainer" (dict "root" .root "component" "download" "pod" .pod) | indent 6 | trim }}
  {{- end }}
  containers:
    - name: magicid
      # Despite `Recreate`, an eviction or `kubectl scale` can start a second pod. The lock keeps it from SQLite.
      command: [flock, --verbose, --no-fork, --timeout=10, runs/serve.lock, magicid, serve]
      args:
        - --host=0.0.0.0
        - --hide-key
        {{- range $name, $_ := include "magicid.settings" .root | fromYaml }}
        - {{ printf "%s=%s" $name (include "magicid.setting" (list $.root $name)) | quote }}
        {{- end }}
      {{- include "magicid.container" . | nindent 6 }}
      ports:
        - {name: serve, containerPort: 8000}
      {{- include "magicid.environment" . | nindent 6 }}
      startupProbe: {tcpSocket: {port: serve}, periodSeconds: 10, failureThreshold: 360}
      livenessProbe: {tcpSocket: {port: serve}, periodSeconds: 30, failureThreshold: 10}
      # /readyz would also fail while a training holds the GPU, although the API works.
      readinessProbe: {httpGet: {path: /healthz, port: serve}, timeoutSeconds: 10}
      volumeMounts:
        {{- toYaml $storage.mounts | nindent 8 }}
        - {name: shared-memory, mountPath: /dev/shm}  # for Ray's object store
  volumes:
    {{- toYaml $storage.volumes | nindent 4 }}
    - {name: shared-memory, emptyDir: {medium: Memory}}
{{- end }}

{{- if eq .Values.mode "one-machine" }}
{{- $pod := dict "root" . "component" "serve" "pod" .Values.machine }}
{{- $labels := (include "magicid.podMetadata" $pod | fromYaml).labels }}
apiVersion: apps/v1
kind: Deployment
{{ include "magicid.metadata" (list . .Release.Name) }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    {{- include "magicid.podTemplate" (list . (include "magicid.machinePod" $pod)) | nindent 4 }}
---
apiVersion: v1
kind: Service
{{ include "magicid.metadata" (list . (include "magicid.service" .)) }}
spec:
  selector: {{ toJson $labels }}
  ports:
    - {name: serve, port: 8000}
{{- end }}
