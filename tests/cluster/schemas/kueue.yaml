# The fields of kueue.x-k8s.io/v1beta2 that our manifests may use, transcribed from Kueue v0.19.2
# (site/content/en/docs/reference and apis/kueue/v1beta2 in kubernetes-sigs/kueue). Set `MAGICID_CRDS` to validate
# against the upstream CRDs instead.
$defs:
  name: {type: string, minLength: 1, maxLength: 253}
  labels: {type: object, additionalProperties: {type: string}}
  quantity: {$ref: "/api/_definitions.json#/$defs/io.k8s.apimachinery.pkg.api.resource.Quantity"}
  preemption: {enum: [Never, LowerPriority, LowerOrNewerEqualPriority]}
kinds:
  ResourceFlavor:
    type: object
    additionalProperties: false
    properties:
      nodeLabels: {$ref: "#/$defs/labels"}
      nodeTaints: {type: array, items: {$ref: "/api/_definitions.json#/$defs/io.k8s.api.core.v1.Taint"}}
      tolerations: {type: array, items: {$ref: "/api/_definitions.json#/$defs/io.k8s.api.core.v1.Toleration"}}
  ClusterQueue:
    type: object
    additionalProperties: false
    properties:
      cohortName: {$ref: "#/$defs/name"}
      queueingStrategy: {enum: [StrictFIFO, BestEffortFIFO]}
      namespaceSelector: {$ref: "/api/_definitions.json#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.LabelSelector"}
      preemption:
        type: object
        additionalProperties: false
        properties:
          withinClusterQueue: {$ref: "#/$defs/preemption"}
          reclaimWithinCohort: {enum: [Never, LowerPriority, Any]}
      resourceGroups:
        type: array
        items:
          type: object
          required: [coveredResources, flavors]
          additionalProperties: false
          properties:
            coveredResources: {type: array, minItems: 1, uniqueItems: true, items: {$ref: "#/$defs/name"}}
            flavors:
              type: array
              minItems: 1
              items:
                type: object
                required: [name, resources]
                additionalProperties: false
                properties:
                  name: {$ref: "#/$defs/name"}
                  resources:
                    type: array
                    minItems: 1
                    items:
                      type: object
                      required: [name, nominalQuota]
                      additionalProperties: false
                      properties:
                        name: {$ref: "#/$defs/name"}
                        nominalQuota: {$ref: "#/$defs/quantity"}
                        borrowingLimit: {$ref: "#/$defs/quantity"}
                        lendingLimit: {$ref: "#/$defs/quantity"}
  LocalQueue:
    type: object
    additionalProperties: false
    properties:
      clusterQueue: {$ref: "#/$defs/name"}
      stopPolicy: {enum: [None, Hold, HoldAndDrain]}
