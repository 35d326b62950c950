# The fields of ray.io/v1 that our manifests may use, transcribed from KubeRay v1.7.0 (docs/reference/api.md and
# apis/ray/v1 in ray-project/kuberay). Pod templates, services and network rules use Kubernetes' published schemas. Set
# `MAGICID_CRDS` to validate against the upstream CRDs instead.
$defs:
  count: {type: integer, minimum: 0, maximum: 2147483647}
  strings: {type: object, additionalProperties: {type: string}}
  pod: {$ref: "/api/_definitions.json#/$defs/io.k8s.api.core.v1.PodTemplateSpec"}
  autoscaler:
    type: object
    additionalProperties: false
    properties:
      version: {enum: [v1, v2]}
      upscalingMode: {enum: [Default, Aggressive, Conservative]}
      idleTimeoutSeconds: {$ref: "#/$defs/count"}
      image: {type: string}
      imagePullPolicy: {type: string}
      args: {type: array, items: {type: string}}
      volumeMounts: {type: array, items: {$ref: "/api/_definitions.json#/$defs/io.k8s.api.core.v1.VolumeMount"}}
      resources: {$ref: "/api/_definitions.json#/$defs/io.k8s.api.core.v1.ResourceRequirements"}
      securityContext: {$ref: "/api/_definitions.json#/$defs/io.k8s.api.core.v1.SecurityContext"}
      env: {type: array, items: {$ref: "/api/_definitions.json#/$defs/io.k8s.api.core.v1.EnvVar"}}
  head:
    type: object
    required: [template]
    additionalProperties: false
    properties:
      template: {$ref: "#/$defs/pod"}
      rayStartParams: {$ref: "#/$defs/strings"}
      resources: {$ref: "#/$defs/strings"}
      labels: {$ref: "#/$defs/strings"}
      serviceType: {type: string}
      enableIngress: {type: boolean}
  group:
    type: object
    required: [groupName, template]
    additionalProperties: false
    properties:
      groupName: {type: string}
      priority: {type: integer}
      replicas: {$ref: "#/$defs/count"}
      minReplicas: {$ref: "#/$defs/count"}
      maxReplicas: {$ref: "#/$defs/count"}
      numOfHosts: {$ref: "#/$defs/count"}
      idleTimeoutSeconds: {$ref: "#/$defs/count"}
      rayStartParams: {$ref: "#/$defs/strings"}
      resources: {$ref: "#/$defs/strings"}
      labels: {$ref: "#/$defs/strings"}
      suspend: {type: boolean}
      template: {$ref: "#/$defs/pod"}
  cluster:
    type: object
    required: [headGroupSpec]
    additionalProperties: false
    properties:
      rayVersion: {type: string}
      upgradeStrategy:
        type: object
        additionalProperties: false
        properties:
          type: {enum: [Recreate, None]}
      suspend: {type: boolean}
      enableInTreeAutoscaling: {type: boolean}
      autoscalerOptions: {$ref: "#/$defs/autoscaler"}
      authOptions:
        type: object
        additionalProperties: false
        properties:
          mode: {enum: [disabled, token]}
          secretName: {type: string}
          enableK8sTokenAuth: {type: boolean}
      headGroupSpec: {$ref: "#/$defs/head"}
      workerGroupSpecs: {type: array, items: {$ref: "#/$defs/group"}}
  deletionRule:
    type: object
    required: [policy, condition]
    additionalProperties: false
    properties:
      policy: {enum: [DeleteCluster, DeleteWorkers, DeleteSelf, DeleteNone]}
      condition:
        type: object
        additionalProperties: false
        minProperties: 1
        properties:
          jobStatus: {enum: [SUCCEEDED, FAILED]}
          jobDeploymentStatus: {enum: [Failed]}
          ttlSeconds: {$ref: "#/$defs/count"}
        oneOf: [{required: [jobStatus]}, {required: [jobDeploymentStatus]}]
kinds:
  RayCluster: {$ref: "#/$defs/cluster"}
  RayJob:
    type: object
    additionalProperties: false
    properties:
      jobId: {type: string}
      entrypoint: {type: string}
      entrypointNumCpus: {type: number}
      backoffLimit: {$ref: "#/$defs/count"}
      submitterConfig:
        type: object
        additionalProperties: false
        properties:
          backoffLimit: {$ref: "#/$defs/count"}
      submissionMode: {enum: [K8sJobMode, HTTPMode, InteractiveMode, SidecarMode]}
      activeDeadlineSeconds: {type: integer, minimum: 1}
      preRunningDeadlineSeconds: {type: integer, minimum: 1}
      suspend: {type: boolean}
      shutdownAfterJobFinishes: {type: boolean}
      ttlSecondsAfterFinished: {$ref: "#/$defs/count"}
      deletionStrategy:
        type: object
        required: [deletionRules]
        additionalProperties: false
        properties:
          deletionRules: {type: array, minItems: 1, items: {$ref: "#/$defs/deletionRule"}}
      submitterPodTemplate: {$ref: "#/$defs/pod"}
      rayClusterSpec: {$ref: "#/$defs/cluster"}
      clusterSelector: {$ref: "#/$defs/strings"}
      runtimeEnvYAML: {type: string}
      metadata: {$ref: "#/$defs/strings"}
  RayService:
    type: object
    required: [rayClusterConfig]
    additionalProperties: false
    properties:
      upgradeStrategy:
        type: object
        additionalProperties: false
        properties:
          type: {enum: [NewCluster, NewClusterWithIncrementalUpgrade, None]}
          clusterUpgradeOptions:
            type: object
            required: [stepSizePercent, intervalSeconds, gatewayClassName]
            additionalProperties: false
            properties:
              maxSurgePercent: {type: integer, minimum: 0, maximum: 100}
              stepSizePercent: {type: integer, minimum: 0, maximum: 100}
              intervalSeconds: {type: integer, minimum: 1}
              gatewayClassName: {type: string, minLength: 1}
      rayClusterDeletionDelaySeconds: {$ref: "#/$defs/count"}
      serveConfigV2: {type: string}
      serveService: {$ref: "/api/_definitions.json#/$defs/io.k8s.api.core.v1.Service"}
      excludeHeadPodFromServeSvc: {type: boolean}
      suspend: {type: boolean}
      rayClusterConfig: {$ref: "#/$defs/cluster"}
