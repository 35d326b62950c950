{{/* The server's settings as YAML: the values under `settings`, and those that the chart derives. */}}
{{- define "magicid.settings" -}}
{{- $settings := dict }}
{{- if eq .Values.mode "cluster" }}
  {{- $shipped := (first (.Files.Get "files/serve-config.yaml" | fromYaml).applications).args }}
  {{- $settings = omit $shipped "adapters" "clips" "database" "public_url" "public_metrics" }}
  {{- /* With its domain, the name matches the `.svc` in a cluster's NO_PROXY. */}}
  {{- $_ := set $settings "ray_jobs_address" (printf "http://%s-batch-head-svc.%s.svc:8265" .Release.Name .Release.Namespace) }}
  {{- range $name, $value := include "magicid.replicas" . | fromYaml }}{{ $_ := set $settings $name $value }}{{ end }}
{{- else if eq .Values.mode "one-machine" }}
  {{- $settings = dict "data" "/opt/magicid/runs/serve" "enrolment" true }}
  {{- if int (include "magicid.gpus" .Values.machine.size) }}{{ $_ := set $settings "replica_gpus" 1 }}{{ end }}
{{- end }}
{{- if include "magicid.claim" (list . "runs") }}
  {{- $_ := set $settings "adapters" "/opt/magicid/runs/people" }}
  {{- $_ := set $settings "clips" "/opt/magicid/runs/serve/clips" }}
{{- end }}
{{- with .Values.ingress.host }}
  {{- $_ := set $settings "public_url" (print "https://" .) }}
  {{- $_ := set $settings "public_metrics" false }}
{{- end }}
{{- range $name, $value := .Values.settings }}{{ $_ := set $settings $name $value }}{{ end }}
{{- toYaml $settings }}
{{- end }}

{{/* The size of an engine replica, and the number of them that fit on the endpoint's workers, as YAML. */}}
{{- define "magicid.replicas" -}}
{{- $gpus := 0 }}
{{- range .Values.workers }}
  {{- if and .serving (int (include "magicid.gpus" .size)) }}{{ $gpus = 1 }}{{ end }}
{{- end }}
{{- $gpus = dig "replica_gpus" $gpus .Values.settings }}
{{- $cpus := dig "replica_cpus" (mulf 4 $gpus | default 1) .Values.settings }}
{{- $replicas := 0 }}
{{- range .Values.workers }}
  {{- $podCpus := toString .size.cpu }}
  {{- if hasSuffix "m" $podCpus }}{{ $podCpus = divf (trimSuffix "m" $podCpus) 1000 }}{{ end }}
  {{- /* A pod without a GPU counts with half a CPU less, as headroom for Ray's own processes. */}}
  {{- if not (int (include "magicid.gpus" .size)) }}{{ $podCpus = subf $podCpus 0.5 | maxf 0 }}{{ end }}
  {{- $perPod := divf $podCpus ($cpus | default 1) }}
  {{- if $gpus }}{{ $perPod = minf $perPod (divf (int (include "magicid.gpus" .size)) $gpus) }}{{ end }}
  {{- $replicas = add $replicas (mul (int .serving) (floor $perPod)) }}
{{- end }}
{{- dict "replica_gpus" $gpus "replica_cpus" $cpus "max_replicas" $replicas | toYaml }}
{{- end }}

{{/* One setting's value, or else the server's default. Arguments: the root context and the setting's name. */}}
{{- define "magicid.setting" -}}
{{- $defaults := (first .).Files.Get "files/default-settings.yaml" | fromYaml }}
{{- $settings := include "magicid.settings" (first .) | fromYaml }}
{{- $value := dig (last .) (get $defaults (last .)) $settings }}
{{- /* Without toJson, a large number would get an exponent. */}}
{{- kindIs "string" $value | ternary $value (toJson $value) }}
{{- end }}

{{/* The whole seconds that a stopping replica gets for its videos and uploads. */}}
{{- define "magicid.shutdownSeconds" -}}
{{ include "magicid.setting" (list . "shutdown_s") | ceil | int }}
{{- end }}

{{/* The TCP port of a URL, or nothing for any other text. */}}
{{- define "magicid.port" -}}
{{- $authority := regexFind "^[a-z0-9+]+://[^/?]*" . }}
{{- $standard := get (dict "http" 80 "https" 443 "postgresql" 5432) (regexFind "^[a-z]+" $authority) }}
{{- regexFind ":[0-9]+$" $authority | trimPrefix ":" | default $standard }}
{{- end }}
