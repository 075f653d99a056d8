//! The work that a new leader does once.

use std::collections::BTreeMap;

use client::operation::{Next, Operation};

use crate::cluster::Cluster;
use crate::config::Config;
use crate::{backups, restore};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    /// Generates the password early, so that the cluster's first backup has it.
    CreatePassword,
    /// Restores the volumes of the host that this one has replaced.
    RecoverHost,
}

/// The operation that runs each [`Task`] until it has succeeded.
pub(crate) struct Setup {
    pub(crate) cluster: Cluster,
    pub(crate) config: Config,
}

impl Operation for Setup {
    const NAME: &'static str = "volume setup";

    type Id = Task;
    type Revision = ();
    /// The task, unless it is done.
    type Observed = Option<Task>;
    type Step = Task;
    type Error = anyhow::Error;

    fn outstanding(&self) -> BTreeMap<Task, ()> {
        [(Task::CreatePassword, ()), (Task::RecoverHost, ())].into()
    }

    async fn observe(&self, task: &Task) -> anyhow::Result<Option<Task>> {
        let is_due = match task {
            Task::CreatePassword => !backups::has_password(&self.cluster).await?,
            Task::RecoverHost => self.config.data_dir.restore_volumes_file().exists(),
        };
        Ok(is_due.then_some(*task))
    }

    fn next_step(due: &Option<Task>) -> Next<Task> {
        due.map_or(Next::Done, Next::Step)
    }

    async fn perform(&self, _: &Option<Task>, task: Task) -> anyhow::Result<()> {
        let Self { cluster, config } = self;
        match task {
            Task::CreatePassword => backups::password(cluster, &config.backup).await.map(drop),
            Task::RecoverHost => restore::recover_host(cluster, config).await,
        }
    }
}
