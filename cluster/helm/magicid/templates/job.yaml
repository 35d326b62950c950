{{- /*
If the head's node dies, the submitter waits forever for its log, and KubeRay finally fails the RayJob without a retry.
The probe ends each of the three submitters after a minute without a head, and KubeRay does retry a failed submission.
The probe only opens a TCP connection, which the kernel accepts even while the head's processes are too busy to respond.
*/}}
{{- define "magicid.submitterPod" -}}
metadata:
  {{- include "magicid.podMetadata" . | nindent 2 }}
spec:
  restartPolicy: Never
  {{- include "magicid.podSpec" . | nindent 2 }}
  containers:
    - name: ray-job-submitter
      {{- include "magicid.container" . | nindent 6 }}
      livenessProbe:
        exec:
          command: [timeout, "8", bash, -c, ': <"/dev/tcp/${RAY_DASHBOARD_ADDRESS/://}"']
        timeoutSeconds: 10
        periodSeconds: 10
        failureThreshold: 6
        terminationGracePeriodSeconds: 1
{{- end }}

{{- if .Values.job.name }}
{{- $pod := set (deepCopy .Values.head) "size" (dict "cpu" "500m" "memory" "512Mi") }}
{{- $submitter := dict "root" . "component" "submitter" "pod" $pod }}
# One run on its own cluster, which is deleted afterwards. A run cannot start twice: both a second `kubectl create -f`
# and a second submission with the same id are rejected. To submit through Kueue, see cluster/kueue/job-patch.yaml.
apiVersion: ray.io/v1
kind: RayJob
{{ include "magicid.metadata" (list . .Values.job.name) }}
spec:
  jobId: {{ .Values.job.name }}  # the submission id must match the run's name and the last part of --out
  entrypoint: {{ quote .Values.job.entrypoint }}
  backoffLimit: 3  # retries on up to three new clusters, each of which resumes from --out
  submitterConfig:
    backoffLimit: 2  # the submitter only follows the job, so restarting it does not affect the run
  preRunningDeadlineSeconds: 3600  # fails the job if the head gets no node within an hour
  # There is no activeDeadlineSeconds, because a thousand identities take days. `magicid status` reveals a stuck run.
  deletionStrategy:
    deletionRules:
      - policy: DeleteCluster
        # all results are in --out, so release the nodes after five minutes
        condition: {jobStatus: SUCCEEDED, ttlSeconds: 300}
      - policy: DeleteCluster
        condition: {jobStatus: FAILED, ttlSeconds: 3600}  # leaves an hour to read the logs on the nodes
      - policy: DeleteCluster
        condition: {jobDeploymentStatus: Failed, ttlSeconds: 3600}
      - policy: DeleteSelf
        # listed by `kubectl get rayjobs` for a week; then the name is free
        condition: {jobStatus: SUCCEEDED, ttlSeconds: 604800}
      - policy: DeleteSelf
        condition: {jobStatus: FAILED, ttlSeconds: 604800}
      - policy: DeleteSelf
        condition: {jobDeploymentStatus: Failed, ttlSeconds: 604800}
  submitterPodTemplate:
    {{- include "magicid.podTemplate" (list . (include "magicid.submitterPod" $submitter)) | nindent 4 }}
  rayClusterSpec:
    {{- include "magicid.rayCluster" (dict "root" . "component" "job") | nindent 4 }}
{{- end }}
