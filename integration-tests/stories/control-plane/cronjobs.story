let job jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: i}]}}}}
let cron POST cronjobs {metadata: {name: x}, spec: {$job, schedule:
let overdue PATCH cronjobs/x/status {status: {lastScheduleTime: "2024-01-01T00:00:00Z"}}
# Kubernetes does not look at once when only the schedule changes.
let wake PATCH cronjobs/x {metadata: {labels: {a: b}}}
let p {metadata: {name: "=>p"}}

## Forbid holds a start back until the Job before has ended
$cron "0 0 1 1 *", concurrencyPolicy: Forbid}}
$overdue
soon GET pods -> 200 {items: [$p]}
soon GET cronjobs/x -> 200 {status: {active: [{}]}}
PATCH cronjobs/x {spec: {schedule: "1 0 1 1 *"}}
$wake
soon GET events -> 200 "~JobAlreadyActive"
PATCH pods/$p/status {status: {phase: Succeeded}}
soon GET jobs -> 200 {items: [{}, {}]}

## Replace deletes the Job before
$cron "0 0 1 1 *", concurrencyPolicy: Replace}}
$overdue
soon GET cronjobs/x -> 200 {status: {active: [{name: "=>j"}]}}
PATCH cronjobs/x {spec: {schedule: "1 0 1 1 *"}}
$wake
soon GET jobs/$j -> 404
soon GET cronjobs/x -> 200 {status: {active: [{name: "!~$j"}]}}

## A success is remembered without any history
$cron "@yearly", successfulJobsHistoryLimit: 0}}
$overdue
soon GET pods -> 200 {items: [$p]}
PATCH pods/$p/status {status: {phase: Succeeded}}
soon GET cronjobs/x -> 200 {status: {active: [], lastSuccessfulTime: "=>at"}}
soon GET jobs -> 200 {items: []}

## A start missed while suspended is made up for, in the time zone
$cron "@annually", suspend: true, timeZone: Asia/Tokyo}}
$overdue
still GET jobs -> 200 {items: []}
PATCH cronjobs/x {spec: {suspend: false}}
soon GET jobs -> 200 {items: [{metadata: {annotations: "~-01-01T00:00:00+09:00"}}]}

## A start past its deadline is dropped
$cron "@yearly", startingDeadlineSeconds: 10}}
$overdue
still GET jobs -> 200 {items: []}

## @midnight is a schedule
$cron "@midnight"}}
$overdue
soon GET jobs -> 200 {items: [{}, "..."]}

## Of many starts missed at uneven gaps the old ones are not made up for
$cron "* 0-3 1 1 *"}}
$overdue
still GET jobs -> 200 "!~2024-01-01T"

## A day of */1 leaves the choice to the other day field
$cron "0 0 1 1 */1"}}
$overdue
soon GET jobs -> 200 {items: [{metadata: {annotations: "~-01-01T"}}]}

## A day of ? leaves the choice to the other day field
$cron "0 0 1 jan ?"}}
$overdue
soon GET jobs -> 200 {items: [{metadata: {annotations: "~-01-01T"}}]}

## A Job takes only labels and annotations from the metadata of its template
$cron "@yearly"}}
PATCH cronjobs/x {spec: {jobTemplate: {metadata: {labels: {a: b}, resourceVersion: "1", finalizers: [a.io/b]}}}}
$overdue
soon GET jobs -> 200 {items: [{metadata: {labels: {a: b}, finalizers: []}}]}
