# For Grafana without Kubernetes. Mount this file in /etc/grafana/provisioning/datasources.
apiVersion: 1
datasources:
  - name: Prometheus
    type: prometheus
    access: proxy
    url: $PROMETHEUS_URL  # e.g. http://prometheus:9090; it must scrape port 8080 of every Ray node
    isDefault: true  # makes this the initial value of the dashboards' `datasource` variable
