let job jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}
let cron POST cronjobs {metadata: {name: x}, spec: {$job, schedule:
let overdue PATCH cronjobs/x/status {status: {lastScheduleTime: "2024-01-01T00:00:00Z"}}
# Upstream does not resync immediately when only the schedule changes.
let wake PATCH cronjobs/x {metadata: {labels: {a: b}}}
let p {metadata: {name: "=>p"}}

## concurrencyPolicy Forbid delays a run until the previous Job finishes
$cron "0 0 1 1 *", concurrencyPolicy: Forbid}}
$overdue
soon GET pods -> 200 {items: [$p]}
soon GET cronjobs/x -> 200 {status: {active: [{}]}}
PATCH cronjobs/x {spec: {schedule: "1 0 1 1 *"}}
$wake
soon GET events -> 200 "~JobAlreadyActive"
PATCH pods/$p/status {status: {phase: Succeeded}}
soon GET jobs -> 200 {items: [{}, {}]}

## concurrencyPolicy Replace deletes the previous Job
$cron "0 0 1 1 *", concurrencyPolicy: Replace}}
$overdue
soon GET cronjobs/x -> 200 {status: {active: [{name: "=>j"}]}}
PATCH cronjobs/x {spec: {schedule: "1 0 1 1 *"}}
$wake
soon GET jobs/$j -> 404
soon GET cronjobs/x -> 200 {status: {active: [{name: "!~$j"}]}}

## lastSuccessfulTime is recorded when the history limit is 0
$cron "@yearly", successfulJobsHistoryLimit: 0}}
$overdue
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p/status {status: {phase: Succeeded}}
soon GET cronjobs/x -> 200 {status: {active: [], lastSuccessfulTime: "=>at"}}
soon GET jobs -> 200 {items: []}

## A run missed during suspension starts on resume, using the CronJob's timeZone
$cron "@annually", suspend: true, timeZone: Asia/Tokyo}}
$overdue
still GET jobs -> 200 {items: []}
PATCH cronjobs/x {spec: {suspend: false}}
soon GET jobs -> 200 {items: [{metadata: {annotations: "~-01-01T00:00:00+09:00"}}]}

## A run past startingDeadlineSeconds is skipped
$cron "@yearly", startingDeadlineSeconds: 10}}
$overdue
still GET jobs -> 200 {items: []}

## The CronJob controller accepts the @midnight schedule
$cron "@midnight"}}
$overdue
soon GET jobs -> 200 {items: [{}, "..."]}

## The CronJob controller skips old missed runs of an irregular schedule
$cron "* 0-3 1 1 *"}}
$overdue
still GET jobs -> 200 "!~2024-01-01T"

## A day of week of */1 is treated as a wildcard
$cron "0 0 1 1 */1"}}
$overdue
soon GET jobs -> 200 {items: [{metadata: {annotations: "~-01-01T"}}]}

## A day of week of ? is treated as a wildcard
$cron "0 0 1 jan ?"}}
$overdue
soon GET jobs -> 200 {items: [{metadata: {annotations: "~-01-01T"}}]}

## A Job inherits only labels and annotations from the jobTemplate metadata
$cron "@yearly"}}
PATCH cronjobs/x {spec: {jobTemplate: {metadata: {labels: {a: b}, resourceVersion: "1", finalizers: [a.io/b]}}}}
$overdue
soon GET jobs -> 200 {items: [{metadata: {labels: {a: b}, finalizers: []}}]}
