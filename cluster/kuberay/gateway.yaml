# The endpoint's public gateway (magicid-door), which terminates TLS with the certificate in the secret magicid-tls. It
# forwards to the internal gateway that KubeRay creates for incremental upgrades (magicid-gateway), which supports only
# plain HTTP. If you already have an HTTPS gateway, route it to the same service instead.
#
# Istio streams request bodies and limits neither their size nor their duration, so the endpoint's proxy enforces
# the limits: 256 KiB, or `max_photo_bytes` for a photo from a caller with a valid key. Any other gateway
# must let PUT /v1/identities/*/photos/* and /v1/identities/*/verification carry 25 MB for up to 120 s.
# For NGINX, whose default is 1 MB, set `client_max_body_size 25m` and `proxy_request_buffering off`.
#
# PUT /v1/identities/*/video carries 500 MB for up to 900 s, and is then silent until the video is decoded, which can
# take 40 minutes in a full queue. For this route, set `client_max_body_size 500m` and `proxy_read_timeout 2400s`. A
# gateway that buffers requests writes videos to its disk.
#
# A cloud's load balancer in front of any gateway, including this one, may close a silent connection after 60 s, which
# cancels the upload. Raise its idle timeout to 2400 s with your cloud's annotation in the ConfigMap magicid-door below.
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: magicid
spec:
  controllerName: istio.io/gateway-controller
---
# Istio (1.26 or later) applies these patches to the pods and services of every gateway of this class.
apiVersion: v1
kind: ConfigMap
metadata:
  name: magicid-gateways
  namespace: istio-system  # Istio reads class defaults only from this namespace
  labels:
    gateway.istio.io/defaults-for-class: magicid
data:
  deployment: |  # without a seccomp profile, the `restricted` namespace rejects the pods
    spec: {template: {spec: {securityContext: {seccompProfile: {type: RuntimeDefault}}}}}
  service: |
    spec: {type: ClusterIP}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: magicid-door
  namespace: magicid
data:
  service: |  # add annotations for your cloud's load balancer here
    spec: {type: LoadBalancer}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: magicid-door
  namespace: magicid
spec:
  gatewayClassName: magicid
  infrastructure:
    parametersRef: {group: "", kind: ConfigMap, name: magicid-door}
  listeners:
    - name: https  # there is no HTTP listener, so that API keys are never sent without TLS
      protocol: HTTPS
      port: 443
      tls:
        certificateRefs:
          - {name: magicid-tls}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: magicid-door
  namespace: magicid
spec:
  parentRefs:
    - {name: magicid-door}
  rules:
    - backendRefs:
        - {name: magicid-gateway-magicid, port: 80}  # Istio names the service <gateway>-<gateway class>
