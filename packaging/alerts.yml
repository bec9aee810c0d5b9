# Example alerts for Prometheus. An upgrade replaces this file, so name a copy under `rule_files`.
groups:
  - name: gpunion
    rules:
      - alert: GpunionNoLeader
        expr: absent(gpunion_controllers)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No controller leads, or its metrics cannot be read. Run gpun controller list.
      - alert: GpunionControllerDown
        expr: gpunion_controller_up == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Controller {{ $labels.controller }} does not answer or cannot lead. Run gpun status.
      - alert: GpunionControllerDiskFull
        expr: gpunion_controller_disk_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The leader's disk is full, so it refuses changes.
      - alert: GpunionDepotDown
        expr: gpunion_depot_up == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The depot does not answer, so sealed jobs and their results wait.
      - alert: GpunionDepotDiskFull
        expr: gpunion_depot_disk_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The depot's disk is full. Run gpun workspace usage --all.
      - alert: GpunionDepotStoreFailing
        expr: gpunion_depot_store_failing == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The depot's store cannot be used. Run gpun status as root.
      - alert: GpunionResultsStranded
        expr: gpunion_jobs_stranded > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: No machine can deliver the results of some jobs. The dashboard's Health page lists them.
      - alert: GpunionNodeOutOfService
        expr: gpunion_node_out_of_service == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} is down or drained. Run sinfo -R.
      - alert: GpunionNodeDiskFull
        expr: gpunion_node_disk_room_bytes == 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.node }} has no room beyond its owner's reserve.
      - alert: GpunionGpuFault
        expr: gpunion_gpu_fault == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A GPU of {{ $labels.node }} is out of service. Run gpun status.
      - alert: GpunionGpusNotFound
        expr: gpunion_node_gpu_problem == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} cannot find or use some of its GPUs. Run gpun status.
      - alert: GpunionPlacementsRefused
        expr: increase(gpunion_placements_refused_total[5m]) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Planned starts keep being refused. The controller's log names the job; please report it.
      - alert: GpunionCertificateExpires
        expr: gpunion_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The certificate of {{ $labels.url }} at {{ $labels.address }} has less than a week left. Renew it.
