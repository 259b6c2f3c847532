# The CRD as release 0.3.0 creates it, and a state with one message that waits.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: notificationstates.notify.sampan.io}
spec:
  group: notify.sampan.io
  scope: Cluster
  names: {kind: NotificationState, plural: notificationstates}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          status:
            type: object
            properties:
              lastAnnouncedAt: &number {type: integer, minimum: 0, maximum: 1099511627776}
              failures: {type: object, additionalProperties: &text {type: string}}
              resolved:
                type: object
                additionalProperties: {type: object, properties: {at: *number, relapses: *number}}
              outbox:
                type: array
                items:
                  type: object
                  properties:
                    resolvedAt: *number
                    targets: &texts {type: array, items: *text}
                    problem: &summary
                      type: object
                      properties:
                        key: *text
                        critical: {type: boolean}
                        cause: *text
                        affects: *texts
                        affectsMore: *number
                        since: {type: integer}
                        next: *text
              problems:
                type: object
                additionalProperties:
                  type: object
                  properties: {firstSeen: *number, absentSince: *number, relapses: *number, announced: *summary, targets: *texts}
---
apiVersion: notify.sampan.io/v1
kind: NotificationState
metadata: {name: cluster}
status:
  problems: {}
  resolved: {}
  failures: {}
  lastAnnouncedAt: 86460
  outbox:
  - problem: {key: node/b/down, critical: true, cause: Node b is down., affects: [], affectsMore: 0, since: 86400, next: sampan why node/b}
    resolvedAt: 90000
    targets: [ntfy, webhook]
