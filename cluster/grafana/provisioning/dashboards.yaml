# For Grafana without Kubernetes. Mount this file in /etc/grafana/provisioning/dashboards, and mount the dashboards'
# JSON files at the path below.
apiVersion: 1
providers:
  - name: magicid
    type: file
    allowUiUpdates: false  # the next release would overwrite changes made in the browser
    updateIntervalSeconds: 60
    options:
      path: /var/lib/grafana/dashboards/magicid
