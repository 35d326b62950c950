{{- /* Rejects values that contradict each other. values.schema.json checks each value by itself. */}}
{{- $mode := .Values.mode }}
{{- $given := .Values.settings }}
{{- $settings := include "magicid.settings" . | fromYaml }}
{{- $ingress := .Values.ingress }}
{{- $policy := .Values.networkPolicy }}
{{- $models := include "magicid.claim" (list . "models") }}
{{- $runs := include "magicid.claim" (list . "runs") }}
{{- $isGpuRecipe := and (regexMatch "^[a-z0-9-]+$" $given.recipe) (not (has $given.recipe (list "demo" "face-world"))) }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" .Release.Name) }}
  {{- fail "the release's name cannot be part of a Service's name: start it with a letter, and use at most 40 letters, digits and hyphens" }}
{{- end }}

{{- /* Secrets */}}
{{- if $given.webhook_secret }}
  {{- fail "settings.webhook_secret would be visible in the cluster: put it into the Secret that secrets.webhooks names" }}
{{- end }}
{{- $passwordInUrl := "://[^/@]*:[^@]*@|[?&]password=" }}
{{- range $name, $value := $given }}
  {{- if regexMatch $passwordInUrl (toString $value) }}
    {{- fail (printf "settings.%s contains a password: put it into the Secret that secrets.database or secrets.storage names" $name) }}
  {{- end }}
{{- end }}
{{- range $name, $value := .Values.env }}
  {{- if or (regexMatch "(SECRET|PASSWORD|_KEY|AUTH_TOKEN|SESSION_TOKEN|^HF_TOKEN)$" $name) (regexMatch $passwordInUrl $value) }}
    {{- fail (printf "env.%s holds a credential: put it into the Secret that secrets.storage names" $name) }}
  {{- end }}
{{- end }}

{{- /* Storage */}}
{{- range $name, $volume := pick .Values "models" "runs" }}
  {{- if and $volume.existingClaim (or $volume.size $volume.storageClass $volume.accessMode) }}
    {{- fail (printf "%s.existingClaim contradicts size, storageClass and accessMode, which describe a new claim: remove them" $name) }}
  {{- else if and (or $volume.storageClass $volume.accessMode) (not $volume.size) }}
    {{- fail (printf "%s.size is missing: give the size of the new claim" $name) }}
  {{- end }}
{{- end }}
{{- if and $models (eq $models $runs) }}
  {{- fail "models.existingClaim and runs.existingClaim name one claim, which a pod cannot mount as two volumes: use two claims" }}
{{- end }}
{{- if and (ne $mode "one-machine") (not $models) (or $isGpuRecipe .Values.models.download) }}
  {{- fail "there is no volume for the recipe's models: set models.size or models.existingClaim" }}
{{- end }}
{{- if and (eq $mode "one-machine") (not $runs) }}
  {{- fail "one machine needs a volume for its data: set runs.size or runs.existingClaim" }}
{{- end }}
{{- range get (dict "cluster" (list "adapters" "clips") "one-machine" (list "adapters" "clips" "data") "jobs" list) $mode }}
  {{- $location := get $settings . }}
  {{- $isUrl := and (ne . "data") (contains "://" $location) (not (hasPrefix "file:" $location)) }}
  {{- if not (or $isUrl (and $runs (regexMatch "^(/opt/magicid/)?runs/" (clean $location)))) }}
    {{- fail (printf "settings.%s must outlive the pods: use a folder in /opt/magicid/runs with runs.size or runs.existingClaim, or for adapters and clips a URL" .) }}
  {{- end }}
{{- end }}
{{- if and (or (eq $mode "cluster") $given.database) (not (hasPrefix "postgresql" ($given.database | default ""))) }}
  {{- fail "settings.database must be a URL such as postgresql+psycopg://USER@HOST/NAME; for SQLite, omit it and set mode to one-machine" }}
{{- end }}
{{- range $name, $path := pick $given "recipe" "moderation" }}
  {{- if and (regexMatch "^(/opt/magicid/)?files/" $path) (not (hasKey $.Values.files (base $path))) }}
    {{- fail (printf "settings.%s names %s, which does not exist: add it to the value `files`" $name $path) }}
  {{- end }}
{{- end }}

{{- /* Pods */}}
{{- range $name, $_ := pick (dig "metadata" "labels" dict .Values.podTemplate) "app.kubernetes.io/component" "magicid/release" }}
  {{- fail (printf "podTemplate sets the label %s, by which the chart selects its pods: remove it" $name) }}
{{- end }}
{{- if eq $mode "one-machine" }}
  {{- $gpus := include "magicid.gpus" .Values.machine.size | float64 }}
  {{- if or .Values.workers .Values.job.name (omit .Values.head "size") (omit .Values.door "size") }}
    {{- fail "workers, head, door and job need KubeRay, which the mode one-machine does not use: describe the pod under `machine`" }}
  {{- else if or (and $isGpuRecipe (not $gpus)) (gt (float64 $settings.replica_gpus) $gpus) }}
    {{- fail "machine.size has too few GPUs for settings.recipe or settings.replica_gpus: raise its nvidia.com/gpu" }}
  {{- end }}
{{- else }}
  {{- if or (omit .Values.machine "size") (int (include "magicid.gpus" .Values.machine.size)) }}
    {{- fail "machine applies only to the mode one-machine: set that mode, or use workers" }}
  {{- end }}
  {{- $names := list "door" "headgroup" }}
  {{- $canTrain := false }}
  {{- range $index, $group := .Values.workers }}
    {{- if has .name $names }}
      {{- fail (printf "workers[%d].name %s is already in use: choose another" $index .name) }}
    {{- else if not (pick . "training" "serving") }}
      {{- fail (printf "workers[%d] would never start: set its training or serving" $index) }}
    {{- else if and .serving (eq $mode "jobs") }}
      {{- fail (printf "workers[%d].serving needs an endpoint: remove it, or set mode to cluster" $index) }}
    {{- end }}
    {{- range $use, $count := .minimum }}
      {{- if gt (int $count) (int (get $group (replace "job" "training" $use))) }}
        {{- fail (printf "workers[%d].minimum.%s exceeds the group's maximum: lower it" $index $use) }}
      {{- end }}
    {{- end }}
    {{- $names = append $names .name }}
    {{- if and .training (or (not $isGpuRecipe) (int (include "magicid.gpus" .size))) }}{{ $canTrain = true }}{{ end }}
  {{- end }}
  {{- if and (not $canTrain) (or (eq $mode "jobs") .Values.job.name (and $given.enrolment (not (hasKey $given "ray_jobs_address")))) }}
    {{- fail "no group of workers can train settings.recipe: set a group's training, and its nvidia.com/gpu if the recipe needs a GPU" }}
  {{- end }}
{{- end }}
{{- if eq $mode "cluster" }}
  {{- $capacity := int (include "magicid.replicas" . | fromYaml).max_replicas }}
  {{- if not $capacity }}
    {{- fail (printf "no group of workers with `serving` fits settings.replica_gpus=%v and settings.replica_cpus=%v with half a CPU to spare on a pod without a GPU: change them or the group's size, or set mode to jobs" $settings.replica_gpus $settings.replica_cpus) }}
  {{- else if gt (int $settings.max_replicas) $capacity }}
    {{- fail (printf "settings.max_replicas exceeds the %d replicas that fit on the workers: remove it, or raise their serving" $capacity) }}
  {{- else if and $isGpuRecipe (not $settings.replica_gpus) }}
    {{- fail "settings.recipe needs a GPU: add nvidia.com/gpu to the size of the serving workers, and keep settings.replica_gpus above 0" }}
  {{- end }}
{{- end }}
{{- if gt (int $given.min_replicas) (int (include "magicid.setting" (list . "max_replicas"))) }}
  {{- fail "settings.min_replicas exceeds max_replicas: lower it" }}
{{- end }}
{{- if and (gt (float64 $given.replica_gpus) 1.0) (ne (float64 $given.replica_gpus) (floor $given.replica_gpus)) }}
  {{- fail "settings.replica_gpus is above 1, so it must be a whole number" }}
{{- end }}
{{- if eq $mode "jobs" }}
  {{- range $name, $_ := omit $given "recipe" "moderation" }}
    {{- fail (printf "settings.%s needs an endpoint: remove it, or set mode to cluster" $name) }}
  {{- end }}
{{- end }}

{{- /* A RayJob deletes itself, so the next upgrade would run it again. `lookup` finds nothing in `helm template`. */}}
{{- if ne (empty .Values.job.name) (empty .Values.job.entrypoint) }}
  {{- fail "job.name and job.entrypoint belong together: set both" }}
{{- else if and .Values.job.name (lookup "v1" "ServiceAccount" .Release.Namespace "default") }}
  {{- fail "job.name cannot be part of a release: use it with `helm template --show-only templates/job.yaml`" }}
{{- end }}

{{- /* The network */}}
{{- if ne $ingress.type "none" }}
  {{- if eq $mode "jobs" }}
    {{- fail "ingress.type needs an endpoint: set it to none, or set mode to cluster" }}
  {{- else if not $ingress.host }}
    {{- fail "ingress.host is missing: give the name at which clients reach the endpoint" }}
  {{- else if eq $ingress.type "istio" }}
    {{- if or (ne $mode "cluster") (not .Values.secrets.tls) }}
      {{- fail "ingress.type istio needs the mode cluster and secrets.tls: set them, or use the type gateway" }}
    {{- end }}
  {{- else if and $policy.enabled (not $policy.clientNamespaces) (not $policy.clientCidrs) }}
    {{- fail "the network policies would deny your controller: add its pods' namespace to networkPolicy.clientNamespaces, or its addresses to clientCidrs" }}
  {{- end }}
{{- else if $ingress.host }}
  {{- fail "ingress.host has no effect while ingress.type is none: choose a type, or use settings.public_url" }}
{{- end }}
{{- if eq (eq $ingress.type "gateway") (empty $ingress.gateway.name) }}
  {{- fail "ingress.gateway.name and the ingress.type gateway belong together: set both or neither" }}
{{- end }}
{{- if and $ingress.className (ne $ingress.type "ingress") }}
  {{- fail "ingress.className applies only to the ingress.type ingress: remove it" }}
{{- end }}
{{- if and .Values.monitoring.enabled $policy.enabled (not $policy.monitoringNamespace) }}
  {{- fail "the network policies would deny Prometheus: set networkPolicy.monitoringNamespace" }}
{{- end }}
