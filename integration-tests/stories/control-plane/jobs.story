let c containers: [{name: c, image: i}]
let p {metadata: {name: "=>p"}}
let q {metadata: {name: "=>q"}}
let job POST jobs {metadata: {name: x}, spec: {template: {spec: {restartPolicy: Never, $c}}
let two completionMode: Indexed, completions: 2, parallelism: 2
let succeeded {status: {phase: Succeeded}}
# finishedAt is in the past so that the backoff has already expired.
let failed {status: {phase: Failed, containerStatuses: [{name: c, state: {terminated: {exitCode: 7, finishedAt: "2020-01-01T00:00:00Z"}}}]}}
let seven onExitCodes: {operator: In, values: [7]}
let pending GET pods?fieldSelector=status.phase=Pending

## backoffLimitPerIndex applies to each index separately
$job, $two, backoffLimitPerIndex: 1}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$q/status $succeeded
PATCH pods/$p/status $failed
soon $pending -> 200 {items: [{metadata: {name: "=>p", annotations: {batch.kubernetes.io/job-index-failure-count: "1"}}}]}
PATCH pods/$p/status $failed
soon GET jobs/x -> 200 {status: {failed: 2, failedIndexes: "0", completedIndexes: "1", conditions: [{}, {reason: FailedIndexes}]}}

## FailIndex skips retries, and exceeding maxFailedIndexes fails the Job
$job, $two, backoffLimitPerIndex: 5, maxFailedIndexes: 0, podFailurePolicy: {rules: [{action: FailIndex, $seven}]}}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$q/status $failed
soon GET jobs/x -> 200 {status: {failed: 2, conditions: [{}, {type: Failed, reason: MaxFailedIndexesExceeded}]}}

## FailJob fails the Job on the first matching exit code
$job, podFailurePolicy: {rules: [{action: FailJob, $seven}]}}}
soon $pending -> 200 {items: [$p]}
PATCH pods/$p/status $failed
soon GET jobs/x -> 200 {status: {conditions: [{type: FailureTarget}, {reason: PodFailurePolicy, message: "~exit code 7"}]}}

## A failure ignored by podFailurePolicy is not counted
$job, backoffLimit: 0, podFailurePolicy: {rules: [{action: Ignore, $seven}]}}}
soon $pending -> 200 {items: [$p]}
PATCH pods/$p/status $failed
soon $pending -> 200 {items: [$q]}
PATCH pods/$q/status $succeeded
soon GET jobs/x -> 200 {status: {failed: null, succeeded: 1, conditions: [{}, {type: Complete}]}}

## successPolicy completes the Job and deletes its remaining pods
$job, $two, successPolicy: {rules: [{succeededIndexes: "0"}]}}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$p/status $succeeded
soon GET jobs/x -> 200 {status: {conditions: [{type: SuccessCriteriaMet}, {type: Complete, reason: SuccessPolicy}]}}
soon GET pods/$q -> 404

## FailedIndexes takes precedence over a successPolicy met by the last pod
$job, $two, backoffLimitPerIndex: 0, successPolicy: {rules: [{succeededCount: 1}]}}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$p/status $failed
PATCH pods/$q/status $succeeded
soon GET jobs/x -> 200 {status: {conditions: [{}, {}]}}
GET jobs/x -> 200 {status: {conditions: [{}, {reason: FailedIndexes}]}}

## Suspending a Job deletes its pods without counting failures
$job, backoffLimit: 0}}
soon GET jobs/x -> 200 {status: {active: 1}}
PATCH jobs/x {spec: {suspend: true}}
soon GET pods -> 200 {items: []}
soon GET jobs/x -> 200 {status: {active: null, conditions: [{type: Suspended, status: "True"}]}}
PATCH jobs/x {spec: {suspend: false}}
soon GET jobs/x -> 200 {status: {active: 1, failed: null, conditions: [{reason: JobResumed}]}}

## The Job controller ignores a Job with a different managedBy
$job, managedBy: example.com/other}}
still GET jobs/x -> 200 {status: {startTime: null, active: null}}

## A Job fails at activeDeadlineSeconds and is deleted after ttlSecondsAfterFinished
$job, activeDeadlineSeconds: 1}}
soon GET jobs/x -> 200 {status: {conditions: [{}, {type: Failed, reason: DeadlineExceeded}]}}
PATCH jobs/x {spec: {ttlSecondsAfterFinished: 0}}
soon GET jobs/x -> 404

## podReplacementPolicy Failed does not replace a terminating pod until it fails
$job, podReplacementPolicy: Failed}}
soon $pending -> 200 {items: [$p]}
POST pods/$p/binding {apiVersion: v1, kind: Binding, metadata: {name: $p}, target: {name: n1}}
DELETE pods/$p
soon GET jobs/x -> 200 {status: {terminating: 1, active: null, failed: null}}
PATCH pods/$p/status $failed
soon GET jobs/x -> 200 {status: {terminating: 0, active: 1, failed: 1}}

## Scaling down an Indexed Job removes the highest indexes
$job, $two}}
soon $pending -> 200 {items: [$p, $q]}
PATCH jobs/x {spec: {completions: 1, parallelism: 1}}
soon GET pods -> 200 {items: [{metadata: {name: $p}, spec: {hostname: x-0}}]}

## A re-adopted pod keeps the job-tracking finalizer
$job}}
soon $pending -> 200 {items: [$p]}
PATCH pods/$p {metadata: {ownerReferences: null}}
soon GET pods/$p -> 200 {metadata: {ownerReferences: [{}]}}
still GET pods/$p -> 200 {metadata: {finalizers: [batch.kubernetes.io/job-tracking]}}

## An index in backoff does not block Job completion
$job, $two, backoffLimitPerIndex: 5, successPolicy: {rules: [{succeededCount: 1}]}}}
soon $pending -> 200 {items: [$p, $q]}
PATCH pods/$p/status {status: {phase: Failed}}
PATCH pods/$q/status $succeeded
soon GET jobs/x -> 200 {status: {conditions: [{type: Complete}, "..."]}}

## An index in backoff does not block namespace deletion
# Kubernetes 1.34 does not finish within the scenario timeout.
$job, $two, backoffLimitPerIndex: 5}}
soon $pending -> 200 {items: [$p, $q]}
DELETE namespaces/$ns
soon GET namespaces/$ns -> 404
