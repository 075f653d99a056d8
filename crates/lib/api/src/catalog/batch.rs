//! Resource definitions for the `batch` group.

use apimachinery::Subresource;

use super::{READ_WRITE_VERBS, ResourceDef};
use crate::defaults::kinds;
use crate::resource::Generation;
use crate::{printers, strategy, validation};

pub(super) const RESOURCES: &[ResourceDef] = &[
    ResourceDef::namespaced(("batch", "v1"), "CronJob", "cronjobs")
        .short_names(&["cj"])
        .categories(&["all"])
        .subresources(&[(Subresource::Status, "CronJob", READ_WRITE_VERBS)])
        .with_status()
        .generation(Generation::Spec)
        .columns(
            "Name, Schedule, Timezone, Suspend:boolean, Active:integer, Last Schedule, Age, \
             Containers*, Images*, Selector*",
            printers::workloads::print_cron_job,
        )
        .validator(validation::batch::validate_cron_job)
        .warnings(crate::warnings::cron_job_warnings)
        .defaults(kinds::default_cron_job),
    ResourceDef::namespaced(("batch", "v1"), "Job", "jobs")
        .strategy(strategy::job::STRATEGY)
        .categories(&["all"])
        .subresources(&[(Subresource::Status, "Job", READ_WRITE_VERBS)])
        .with_status()
        .selectable(&[("status.successful", "status.succeeded")])
        .generation(Generation::Spec)
        .columns(
            "Name, Status, Completions, Duration, Age, Containers*, Images*, Selector*",
            printers::workloads::print_job,
        )
        .validator(validation::batch::validate_job)
        .status_validator(validation::batch::job_status::validate_job_status)
        .warnings(crate::warnings::job_warnings)
        .defaults(kinds::default_job),
];
