# The fields of monitoring.coreos.com/v1 that our manifests may use, transcribed from the Prometheus operator v0.93.0
# (Documentation/api-reference in prometheus-operator/prometheus-operator). Set `MAGICID_CRDS` to validate against the
# upstream CRDs instead.
$defs:
  duration: {type: string, pattern: "^([0-9]+(ms|s|m|h|d))+$"}
  labels: {type: object, additionalProperties: {type: string}}
  relabelings:
    type: array
    items:
      type: object
      additionalProperties: false
      properties:
        action: {type: string}
        regex: {type: string}
        replacement: {type: string}
        separator: {type: string}
        sourceLabels: {type: array, items: {type: string, pattern: "^[a-zA-Z_][a-zA-Z0-9_]*$"}}
        targetLabel: {type: string}
kinds:
  PodMonitor:
    type: object
    required: [selector]
    additionalProperties: false
    properties:
      jobLabel: {type: string}
      podTargetLabels: {type: array, items: {type: string}}
      namespaceSelector:
        type: object
        additionalProperties: false
        properties:
          any: {type: boolean}
          matchNames: {type: array, items: {type: string}}
      selector: {$ref: "/api/_definitions.json#/$defs/io.k8s.apimachinery.pkg.apis.meta.v1.LabelSelector"}
      podMetricsEndpoints:
        type: array
        items:
          type: object
          additionalProperties: false
          properties:
            port: {type: string}
            path: {type: string}
            scheme: {enum: [http, https, HTTP, HTTPS]}
            interval: {$ref: "#/$defs/duration"}
            scrapeTimeout: {$ref: "#/$defs/duration"}
            honorLabels: {type: boolean}
            authorization:
              type: object
              additionalProperties: false
              properties:
                type: {type: string}
                credentials: {$ref: "/api/_definitions.json#/$defs/io.k8s.api.core.v1.SecretKeySelector"}
            relabelings: {$ref: "#/$defs/relabelings"}
            metricRelabelings: {$ref: "#/$defs/relabelings"}
  PrometheusRule:
    type: object
    additionalProperties: false
    properties:
      groups:
        type: array
        items:
          type: object
          required: [name]
          additionalProperties: false
          properties:
            name: {type: string, minLength: 1}
            interval: {$ref: "#/$defs/duration"}
            rules:
              type: array
              items:
                type: object
                required: [expr]
                additionalProperties: false
                properties:
                  alert: {type: string}
                  record: {type: string}
                  expr: {type: string}
                  for: {$ref: "#/$defs/duration"}
                  labels: {$ref: "#/$defs/labels"}
                  annotations: {$ref: "#/$defs/labels"}
