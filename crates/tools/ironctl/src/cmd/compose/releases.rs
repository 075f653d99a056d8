//! The ComposeReleases of a project.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use client::Patch;
use client::client::DeleteOptions;
use collect_btree::CollectBTree as _;
use compose::{Application, labels};
use daemon::Clock;
use kinds::ComposeRelease;
use kinds::compose_release::{
    ComposeReleaseSpec, ComposeReleaseStatus, ReleaseImage, ReleasePhase,
};
use kinds::condition::printable;
use kinds::recovery_point::Trigger;
use serde_json::{Value, json};
use well_known::annotations::IMAGE_ID;

use super::deployed::{Deployed, id, is_configuration};
use crate::cmd::restore::age;
use crate::printers::{Table, escape_terminal};

/// How many releases that have succeeded are kept, and how many in all.
const KEPT_SUCCESSES: usize = 10;
const MAX_RELEASES: usize = 30;

pub(super) struct Releases<'a> {
    deployed: &'a Deployed,
    /// Oldest first.
    pub(super) all: Vec<ComposeRelease>,
}

/// Returns the manifests of a release.
pub(super) fn application_of(release: &ComposeRelease) -> anyhow::Result<Application> {
    let mut application: Application = serde_json::from_str(&release.spec.application)
        .with_context(|| format!("release {} is damaged", release.spec.number))?;
    application.services.iter_mut().for_each(compose::close_private_ports);
    Ok(application)
}

/// A restored release has lost its outcome.
pub(super) fn may_have_succeeded(release: &ComposeRelease) -> bool {
    matches!(release.status.phase, ReleasePhase::Succeeded | ReleasePhase::Unknown)
}

/// Returns the whole project after `changed` was deployed, and `kept` services of `earlier` were not.
pub(super) fn merge(
    mut earlier: Application,
    kept: &BTreeSet<String>,
    changed: &Application,
) -> Application {
    earlier
        .services
        .retain(|service| kept.contains(&service.name) && changed.service(&service.name).is_none());
    let workloads =
        Value::from_iter(earlier.services.iter().map(|service| service.workload.clone()))
            .to_string();
    let is_needed = |object: &Value| match is_configuration(object) {
        true => workloads.contains(&object["metadata"]["name"].to_string()),
        false => !earlier.services.is_empty(),
    };
    earlier.shared.retain(|object| {
        is_needed(object) && changed.shared.iter().all(|other| id(other) != id(object))
    });

    let mut merged = changed.clone();
    merged.shared.extend(earlier.shared);
    merged.shared.sort_by_key(id);
    merged.services.extend(earlier.services);
    merged.sort_services();
    merged
}

/// Adds the manifests to a spec. Those who may read it may not read the data of Secrets.
pub(super) fn with_application(
    spec: ComposeReleaseSpec,
    application: &Application,
) -> ComposeReleaseSpec {
    let mut public = application.clone();
    let own = public.services.iter_mut().flat_map(|service| &mut service.objects);
    for object in public.shared.iter_mut().chain(own).filter(|object| is_configuration(object)) {
        *object = json!({"apiVersion": "v1", "kind": object["kind"], "metadata": {"name": object["metadata"]["name"]}});
    }

    let images = application.services.iter().map(|service| {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let image = ReleaseImage {
            image: text(&service.pod_spec()["containers"][0]["image"]),
            id: text(&service.workload["spec"]["template"]["metadata"]["annotations"][IMAGE_ID]),
        };
        (service.name.clone(), image)
    });
    ComposeReleaseSpec {
        images: images.collect_map(),
        application: json!(public).to_string(),
        ..spec
    }
}

fn current(all: &[ComposeRelease]) -> Option<&ComposeRelease> {
    all.iter().rfind(|release| release.status.phase != ReleasePhase::RolledBack)
}

/// Returns the release to which `rollback` returns.
pub(super) fn rollback_target(
    all: &[ComposeRelease],
    number: Option<u32>,
) -> anyhow::Result<&ComposeRelease> {
    if let Some(number) = number {
        let found = all.iter().find(|release| release.spec.number == number);
        return found.with_context(|| {
            format!("release {number} is not kept. See 'ironclad compose releases'")
        });
    }

    let current =
        current(all).context("the project has no releases. Start it with 'ironclad compose up'")?;
    if current.spec.rollback_to.is_some() && !may_have_succeeded(current) {
        return rollback_target(all, current.spec.rollback_to);
    }

    let earlier = Vec::from_iter(all.iter().filter(|release| {
        release.spec.number < current.spec.number && may_have_succeeded(release)
    }));

    // Each `up` of a project with a migration is a release, even if nothing has changed.
    let differs = |release: &&&ComposeRelease| {
        !may_have_succeeded(current) || release.spec.application != current.spec.application
    };
    earlier
        .iter()
        .rfind(differs)
        .or(earlier.last())
        .copied()
        .context("no earlier release has succeeded")
}

/// Returns the RecoveryPoint with the data as release `number` left it.
pub(super) fn recovery_point_after(all: &[ComposeRelease], number: u32) -> anyhow::Result<&str> {
    let later = all.iter().filter(|release| release.spec.number > number);
    for (expected, release) in (number + 1..).zip(later) {
        let status = &release.status;
        ensure!(
            release.spec.number == expected && status.phase != ReleasePhase::Unknown,
            "the record of release {expected} is gone. Choose a backup with 'ironclad volume restore'"
        );
        if status.may_have_changed_data {
            return status.recovery_point.as_deref().with_context(|| {
                format!("release {expected} took no snapshot. Choose a backup with 'ironclad volume restore'")
            });
        }
    }
    bail!(
        "no release after {number} has run a migration or changed a service with a volume. Leave out --with-data"
    )
}

/// Returns the kind of the next snapshot. Attempts to fix a failed release must not displace the one that undoes it.
pub(super) fn snapshot_trigger(all: &[ComposeRelease]) -> Trigger {
    let mut since_success = all.iter().rev().take_while(|release| !may_have_succeeded(release));
    if since_success.any(|release| release.status.recovery_point.is_some()) {
        Trigger::Retry
    } else {
        Trigger::Release
    }
}

/// Returns the numbers of the releases that are no longer kept.
fn expired(all: &[ComposeRelease]) -> BTreeSet<u32> {
    let successes =
        all.iter().rev().filter(|release| may_have_succeeded(release)).take(KEPT_SUCCESSES);
    let successes = successes.map(|release| release.spec.number).collect_set();
    let oldest = if successes.len() < KEPT_SUCCESSES { None } else { successes.first() };

    // The successor of a release has the snapshot of its data.
    let is_kept = |index: usize, number: u32| {
        successes.contains(&number)
            || successes.contains(&number.saturating_sub(1))
            || (index < MAX_RELEASES && oldest.is_none_or(|oldest| number > *oldest))
    };
    let numbers = all.iter().rev().map(|release| release.spec.number).enumerate();
    numbers
        .filter(|(index, number)| !is_kept(*index, *number))
        .map(|(_, number)| number)
        .collect_set()
}

impl<'a> Releases<'a> {
    pub(super) async fn load(deployed: &'a Deployed) -> anyhow::Result<Self> {
        let mut all = match deployed.client().list::<ComposeRelease>(&deployed.pod_scope()).await {
            Err(error) if error.is_not_found() => {
                bail!("the cluster is older than this command. Run 'ironclad upgrade'")
            }
            Err(error) if error.is_forbidden() => bail!(
                "{error}. A project and its namespace are named after the folder. For another name, pass -p"
            ),
            listed => listed?.0,
        };
        all.sort_by_key(|release| release.spec.number);
        Ok(Self { deployed, all })
    }

    /// Returns the release whose manifests were applied last.
    pub(super) fn current(&self) -> Option<&ComposeRelease> {
        current(&self.all)
    }

    pub(super) fn current_application(&self) -> anyhow::Result<Application> {
        Ok(self.current().map(application_of).transpose()?.unwrap_or_default())
    }

    /// Creates the next release, and returns its number.
    pub(super) async fn begin(&mut self, spec: ComposeReleaseSpec) -> anyhow::Result<u32> {
        let project = self.deployed.project.clone();
        let number = self.all.last().map_or(1, |last| last.spec.number.saturating_add(1));

        let mut release = ComposeRelease::default();
        release.metadata.name = Some(format!("{project}-{number}"));
        release.metadata.namespace = Some(self.deployed.namespace().to_owned());
        release.metadata.labels = Some([(labels::PROJECT.to_owned(), project.clone())].into());
        release.spec = ComposeReleaseSpec { project, number, ..spec };

        self.all.push(
            self.deployed.client().create(&release).await.context("cannot record the release")?,
        );
        let finished =
            self.deployed.list().await?.into_iter().filter(|object| object.has_finished());
        self.update(|status| {
            status.phase = ReleasePhase::Deploying;
            status.finished_before = finished.map(|workload| workload.name().to_owned()).collect();
        })
        .await?;
        Ok(number)
    }

    /// Gives a release another spec. That is immutable, so the release is deleted and created again.
    pub(super) async fn replace(
        &mut self,
        index: usize,
        spec: ComposeReleaseSpec,
    ) -> anyhow::Result<()> {
        let client = self.deployed.client();
        let namespace = self.deployed.namespace();
        let old = &self.all[index];
        let name = old.metadata.name.clone().unwrap_or_default();

        let mut release = ComposeRelease { spec, ..ComposeRelease::default() };
        release.metadata.name = Some(name.clone());
        release.metadata.namespace = Some(namespace.to_owned());
        release.metadata.labels.clone_from(&old.metadata.labels);
        let status = Patch::Merge(json!({"status": old.status}));

        client.delete::<ComposeRelease>(namespace, &name, DeleteOptions::default()).await?;
        client.create(&release).await?;
        self.all[index] = client.patch_status::<ComposeRelease>(namespace, &name, status).await?;
        Ok(())
    }

    /// Changes the status of the newest release.
    pub(super) async fn update(
        &mut self,
        change: impl FnOnce(&mut ComposeReleaseStatus),
    ) -> anyhow::Result<()> {
        let Some(release) = self.all.last_mut() else { return Ok(()) };
        change(&mut release.status);

        let name = release.metadata.name.as_deref().unwrap_or_default();
        let patch = Patch::Merge(json!({"status": release.status}));
        self.deployed
            .client()
            .patch_status::<ComposeRelease>(self.deployed.namespace(), name, patch)
            .await?;
        Ok(())
    }

    /// Records the outcome of the newest release, and deletes the oldest.
    pub(super) async fn finish(
        &mut self,
        phase: ReleasePhase,
        message: &str,
    ) -> anyhow::Result<()> {
        self.update(|status| {
            status.phase = phase;
            status.message = printable(message);
            status.completion_time = Some(Clock::system().now().into());
        })
        .await?;

        let expired = expired(&self.all);
        self.delete(|release| expired.contains(&release.spec.number)).await
    }

    /// Call it with the project's lock, when no release can be in progress.
    pub(super) async fn mark_interrupted(&mut self) -> anyhow::Result<()> {
        if self.all.last().is_some_and(|last| last.status.phase == ReleasePhase::Deploying) {
            self.finish(ReleasePhase::Interrupted, "").await?;
        }
        Ok(())
    }

    pub(super) async fn delete(
        &mut self,
        is_selected: impl Fn(&ComposeRelease) -> bool,
    ) -> anyhow::Result<()> {
        for release in Vec::from_iter(self.all.extract_if(.., |release| is_selected(release))) {
            let name = release.metadata.name.unwrap_or_default();
            self.deployed
                .client()
                .delete::<ComposeRelease>(
                    self.deployed.namespace(),
                    &name,
                    DeleteOptions::default(),
                )
                .await?;
        }
        Ok(())
    }

    pub(super) fn print(&self) {
        let headings = ["RELEASE", "OUTCOME", "AGE", "USER", "COMMIT", "SNAPSHOT", "NOTE"];
        let mut rows = vec![headings.map(str::to_owned).to_vec()];

        for ComposeRelease { metadata, spec, status } in &self.all {
            let rollback = spec
                .rollback_to
                .map(|number| format!("rollback to {number}. "))
                .unwrap_or_default();
            let row = [
                spec.number.to_string(),
                phase_name(status.phase),
                metadata.creation_timestamp.as_ref().map(|time| age(time.0)).unwrap_or_default(),
                spec.user.clone(),
                spec.origin.commit.clone().unwrap_or("-".to_owned()),
                status.recovery_point.clone().unwrap_or("-".to_owned()),
                format!("{rollback}{}", status.message),
            ];
            rows.push(row.iter().map(|cell| escape_terminal(cell)).collect());
        }
        daemon::print_stdout(&Table::default().format_rows(&rows));
    }
}

pub(super) fn phase_name(phase: ReleasePhase) -> String {
    json!(phase).as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use ReleasePhase::{Failed, RolledBack, Succeeded};

    use super::*;

    /// Numbers the releases, each of which has an outcome and manifests.
    fn history(releases: &[(ReleasePhase, &str)]) -> Vec<ComposeRelease> {
        let release = |(number, (phase, application)): (u32, &(ReleasePhase, &str))| {
            let mut release = ComposeRelease::default();
            release.spec.number = number;
            release.spec.application = (*application).to_owned();
            release.status.phase = *phase;
            release
        };
        (1..).zip(releases).map(release).collect()
    }

    #[test]
    fn rollback_returns_to_the_last_other_release_that_worked() {
        for (releases, expected) in [
            (&[(Succeeded, "a"), (Succeeded, "b")][..], Some(1)),
            (&[(Succeeded, "a"), (Succeeded, "b"), (Succeeded, "b")], Some(1)),
            (&[(Succeeded, "a"), (Succeeded, "b"), (Failed, "b")], Some(2)),
            (&[(Succeeded, "a"), (Failed, "b"), (Failed, "c")], Some(1)),
            (&[(Succeeded, "a"), (Succeeded, "b"), (RolledBack, "c")], Some(1)),
            (&[(Failed, "a"), (Succeeded, "b")], None),
        ] {
            let all = history(releases);
            assert_eq!(
                rollback_target(&all, None).ok().map(|release| release.spec.number),
                expected,
                "{releases:?}"
            );
        }
    }

    #[test]
    fn interrupted_rollback_is_repeated_and_not_reversed() {
        let mut all =
            history(&[(Succeeded, "a"), (Succeeded, "b"), (ReleasePhase::Interrupted, "a")]);
        all[2].spec.rollback_to = Some(1);
        assert_eq!(rollback_target(&all, None).unwrap().spec.number, 1);
    }

    #[test]
    fn data_returns_from_before_the_first_release_that_changed_it() {
        let mut all = history(&[(Succeeded, "a"), (Succeeded, "b"), (Failed, "c"), (Failed, "c")]);
        recovery_point_after(&all, 1).unwrap_err();

        for release in &mut all[2..] {
            release.status.may_have_changed_data = true;
            release.status.recovery_point = Some(format!("before-{}", release.spec.number));
        }
        assert_eq!(recovery_point_after(&all, 1).unwrap(), "before-3");

        all[2].status.recovery_point = None;
        recovery_point_after(&all, 1).expect_err("the next snapshot has the bad migration");
        all.remove(2);
        recovery_point_after(&all, 1).unwrap_err();
    }

    #[test]
    fn only_the_first_snapshot_after_a_success_is_no_retry() {
        let mut all = history(&[(Succeeded, "a"), (Failed, "b"), (Failed, "b"), (Succeeded, "c")]);
        all[2].status.recovery_point = Some("before-3".to_owned());

        let triggers = [2, 3, 4].map(|count| snapshot_trigger(&all[..count]));
        assert_eq!(triggers, [Trigger::Release, Trigger::Retry, Trigger::Release]);
    }

    #[test]
    fn failures_never_displace_the_last_success() {
        let all = history(&[&[(Succeeded, "a")][..], &[(Failed, "b"); MAX_RELEASES + 2]].concat());
        assert_eq!(expired(&all), [3].into());
        assert_eq!(expired(&history(&[(Succeeded, "a"); KEPT_SUCCESSES + 1])), [1].into());
    }

    #[test]
    fn release_has_no_data_of_secrets() {
        let secret = json!({"kind": "Secret", "metadata": {"name": "web-env"}, "data": {"A": "aHVudGVyMg=="}});
        let application = Application { shared: vec![secret], ..Application::default() };
        let recorded = with_application(ComposeReleaseSpec::default(), &application).application;
        assert!(recorded.contains("web-env") && !recorded.contains("aHVudGVyMg"), "{recorded}");
    }
}
