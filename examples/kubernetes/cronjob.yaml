# A job that runs once an hour, also if several clusters have this CronJob.
#
# `concurrencyPolicy: Forbid` keeps runs of one cluster apart, as far as its controller knows them. The lock also holds
# between clusters, and against a pod on a node that is cut off: that pod ends its job before the lock expires.
apiVersion: v1
kind: Secret
metadata:
  name: redlatch
stringData:
  nodes: redis://:password@redis-0.redis:6379,redis://:password@redis-1.redis:6379,redis://:password@redis-2.redis:6379
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: import
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          # Longer than the job needs to end after TERM.
          terminationGracePeriodSeconds: 30
          initContainers:
            # Puts the command beside the job's own image. Build the first image from a release's binary.
            - name: redlatch
              image: registry.example.com/redlatch:0.1.0
              command: ["cp", "/usr/local/bin/redlatch", "/tools/"]
              volumeMounts: [{ name: tools, mountPath: /tools }]
          containers:
            - name: import
              image: registry.example.com/import:1
              # --once: a success counts for 10 minutes, which leaves 50 for the three attempts that backoffLimit allows.
              # --max-hold ends a hung attempt, and must exceed the job's longest run plus --grace (10 s).
              # --wait exceeds the TTL, so that the lock of a killed pod expires while its replacement waits.
              # -E 0: a job that is still running elsewhere is no failure here, because that cluster repeats it. If that whole
              # cluster fails, the run is neither repeated nor reported.
              command: ["/tools/redlatch", "run", "--once", "10m", "--wait", "2m", "--max-hold", "15m", "-E", "0", "import", "/app/import"]
              env:
                - name: REDLATCH_NODES
                  valueFrom: { secretKeyRef: { name: redlatch, key: nodes } }
              volumeMounts: [{ name: tools, mountPath: /tools }]
          volumes: [{ name: tools, emptyDir: {} }]
