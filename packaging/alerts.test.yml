# After a change of the rules, run: promtool test rules packaging/alerts.test.yml
rule_files: [alerts.yml]
tests:
  # All is well for two hours, and then everything fails.
  - interval: 1m
    input_series:
      - { series: 'gpunion_controllers', values: 1x120 stale }
      - { series: 'gpunion_controller_up{controller="2"}', values: 1x120 0x120 }
      - { series: 'gpunion_controller_disk_full', values: 0x120 1x120 }
      - { series: 'gpunion_depot_up', values: 1x120 0x120 }
      - { series: 'gpunion_depot_disk_full', values: 0x120 1x120 }
      - { series: 'gpunion_depot_store_failing', values: 0x120 1x120 }
      - { series: 'gpunion_jobs_stranded', values: 0x120 2x120 }
      - { series: 'gpunion_node_out_of_service{node="n1"}', values: 0x120 1x120 }
      - { series: 'gpunion_node_disk_room_bytes{node="n1"}', values: 9x120 0x120 }
      - { series: 'gpunion_gpu_fault{node="n1"}', values: 0x120 1x120 }
      - { series: 'gpunion_node_gpu_problem{node="n1"}', values: 0x120 1x120 }
      - { series: 'gpunion_placements_refused_total', values: 0x100 1x19 2+1x120 }
      - { series: 'gpunion_certificate_expiry_timestamp_seconds', values: 612000x240 }
    promql_expr_test:
      - expr: ALERTS
        eval_time: 2h
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4h
        exp_samples:
          - { labels: '{alertname="GpunionNoLeader"}', value: 1 }
          - { labels: '{alertname="GpunionControllerDown"}', value: 1 }
          - { labels: '{alertname="GpunionControllerDiskFull"}', value: 1 }
          - { labels: '{alertname="GpunionDepotDown"}', value: 1 }
          - { labels: '{alertname="GpunionDepotDiskFull"}', value: 1 }
          - { labels: '{alertname="GpunionDepotStoreFailing"}', value: 1 }
          - { labels: '{alertname="GpunionResultsStranded"}', value: 1 }
          - { labels: '{alertname="GpunionNodeOutOfService"}', value: 1 }
          - { labels: '{alertname="GpunionNodeDiskFull"}', value: 1 }
          - { labels: '{alertname="GpunionGpuFault"}', value: 1 }
          - { labels: '{alertname="GpunionGpusNotFound"}', value: 1 }
          - { labels: '{alertname="GpunionPlacementsRefused"}', value: 1 }
          - { labels: '{alertname="GpunionCertificateExpires"}', value: 1 }
