# The source of magicid/values.schema.json. generate.py adds the server's settings, and makes every object that lists
# its properties reject others. magicid/values.yaml describes the values.
$schema: http://json-schema.org/draft-07/schema#
definitions:
  text: &text {type: string}
  name: &name {type: string, minLength: 1}
  switch: &switch {type: boolean}
  count: &count {type: integer, minimum: 0}
  names: &names {type: array, items: *name}
  strings: &strings {type: object, additionalProperties: *text}
  bytes: &bytes {type: string, pattern: '^[0-9.]+[MGT]i?$'}
  size:
    required: [cpu, memory]
    properties:
      cpu: {type: [number, string], exclusiveMinimum: 0, pattern: '^[0-9.]+m?$'}
      memory: *bytes
      ephemeral-storage: *bytes
      nvidia.com/gpu: {type: [integer, string], minimum: 0, pattern: '^[0-9]+$'}
    patternProperties:
      '^nvidia\.com/mig-': {enum: [1, '1']}  # CUDA gives a process only one MIG instance.
  toleration:
    properties:
      key: *text
      operator: {enum: [Exists, Equal]}
      value: *text
      effect: {enum: [NoSchedule, PreferNoSchedule, NoExecute]}
      tolerationSeconds: *count
  pod:
    required: [size]
    properties: &pod
      size: {$ref: '#/definitions/size'}
      nodeSelector: *strings
      tolerations: {type: array, items: {$ref: '#/definitions/toleration'}}
      runtimeClassName: *text
required: [podTemplate, workerIdleSeconds]  # With --reuse-values, Helm omits the defaults that an older chart lacked.
properties:
  global: {type: object}  # Helm passes it to a chart that is another's dependency.
  mode: {enum: [cluster, jobs, one-machine]}
  image:
    properties: {repository: *name, tag: *text, pullSecrets: *names}
  files: {<<: *strings, propertyNames: {pattern: '^[\w.-]+$'}}
  env: *strings
  workers:
    type: array
    items:
      required: [name, size]
      properties:
        <<: *pod
        name: {type: string, pattern: '^[a-z]([a-z0-9-]*[a-z0-9])?$', maxLength: 63}
        training: *count
        serving: *count
        minimum:
          properties: {training: *count, serving: *count, job: *count}
        priority: *count
  workerStartSeconds: {type: integer, minimum: 60}
  # A worker counts as idle until its first process runs, so a shorter time could remove it while it starts.
  workerIdleSeconds: {type: integer, minimum: 60}
  head: {$ref: '#/definitions/pod'}
  door: {$ref: '#/definitions/pod'}
  machine: {$ref: '#/definitions/pod'}
  runs:
    properties: &volume
      existingClaim: *text
      size: {anyOf: [*bytes, {const: ''}]}
      storageClass: *text
      accessMode: {enum: ['', ReadWriteOnce, ReadWriteMany]}
  models:
    properties: {<<: *volume, download: *switch}
  secrets:
    properties:
      apiKey: *name
      rayToken: *name
      database: *name
      signing: *name
      tls: *text
      storage: *name
      moderation: *name
      webhooks: *name
  serviceAccount:
    properties: {annotations: *strings}
  ingress:
    properties:
      type: {enum: [none, ingress, gateway, istio]}
      host: {type: string, pattern: '^[a-z0-9.-]*$'}
      className: *text
      gateway:
        properties: {name: *name, namespace: *name, sectionName: *name}
      annotations: *strings
  networkPolicy:
    properties:
      enabled: *switch
      clientNamespaces: *names
      clientCidrs: {type: array, items: {type: string, pattern: '^[0-9a-fA-F.:]+/[0-9]+$'}}
      operatorNamespace: *name
      monitoringNamespace: *text
      egressPorts: {type: array, items: {type: integer, minimum: 1, maximum: 65535}}
      gkeWorkloadIdentity: *switch
  dedicatedNamespace: *switch
  monitoring:
    properties: {enabled: *switch, alerts: *switch, labels: *strings}
  podTemplate:
    properties:
      metadata:
        properties: {labels: *strings, annotations: *strings}
      spec: {type: object}
      container: {type: object}
  podAnnotations: *strings
  endpointRevision: *count
  job:
    properties:
      name: {type: string, pattern: '^([a-z][a-z0-9-]*)?$', maxLength: 47}
      entrypoint: *text
