//! Rows of batch.

use super::{Generation, RW, Row};
use crate::defaults::kinds;
use crate::strategy::kinds as strategy;
use crate::{printers, validation};

pub(super) const ROWS: &[Row] = &[
    Row::namespaced(("batch", "v1"), "CronJob", "cronjobs")
        .short(&["cj"])
        .categories(&["all"])
        .sub(&[("status", "CronJob", RW)])
        .status()
        .generation(Generation::Spec)
        .columns("Name, Schedule, Timezone, Suspend:boolean, Active:integer, Last Schedule, Age, Containers*, Images*, Selector*", printers::workloads::cron_job)
        .rules(validation::batch::cron_job)
        .warnings(crate::warnings::cron_job)
        .defaults(kinds::cron_job),
    Row::namespaced(("batch", "v1"), "Job", "jobs")
        .categories(&["all"])
        .sub(&[("status", "Job", RW)])
        .status()
        .selectable(&[("status.successful", "status.succeeded")])
        .generation(Generation::Spec)
        .columns("Name, Status, Completions, Duration, Age, Containers*, Images*, Selector*", printers::workloads::job)
        .rules(validation::batch::job)
        .status_rules(validation::batch::job_status::job_status)
        .warnings(crate::warnings::naming_template)
        .on_create(strategy::job_create)
        .defaults(kinds::job),
];
