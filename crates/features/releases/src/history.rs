//! The releases of one project: what it runs, what it can return to, and what is kept.

use std::collections::BTreeSet;

use collect_btree::CollectBTree as _;
use compose::{Application, Manifest};
use kinds::ComposeRelease;
use kinds::compose_release::{
    ComposeReleaseSpec, ReleaseImage, ReleasePhase, ServiceState, ServiceStatus,
};
use kinds::recovery_point::Trigger;
use serde_json::json;
use well_known::annotations::IMAGE_ID;

use crate::error::{Error, Result};

/// How many releases that have succeeded are kept, and how many in all.
const KEPT_SUCCESSES: usize = 10;
const MAX_RELEASES: usize = 30;

/// The releases of a project, oldest first.
#[derive(Debug, Clone, Default)]
pub struct History(pub Vec<ComposeRelease>);

/// Returns the manifests of a release.
///
/// # Errors
/// If they cannot be decoded.
pub fn application_of(spec: &ComposeReleaseSpec) -> Result<Application> {
    let mut application: Application = client::json::from_slice(spec.application.as_bytes())
        .map_err(|cause| Error::Damaged { number: spec.number, cause })?;
    application.services.iter_mut().for_each(compose::close_private_ports);
    Ok(application)
}

/// Adds the manifests to a spec. Those who may read it may not read the data of Secrets.
#[must_use]
pub fn with_application(spec: ComposeReleaseSpec, application: &Application) -> ComposeReleaseSpec {
    let mut public = application.clone();
    let own = public.services.iter_mut().flat_map(|service| &mut service.objects);
    for object in public.shared.iter_mut().chain(own).filter(|object| object.is_configuration()) {
        *object = object.kind().named(object.name());
    }

    let images = application.services.iter().map(|service| {
        let container = service.workload.container();
        let image = ReleaseImage {
            image: container.and_then(|container| container.image.clone()).unwrap_or_default(),
            id: service.workload.pod_annotation(IMAGE_ID).unwrap_or_default().to_owned(),
        };
        (service.name.clone(), image)
    });
    ComposeReleaseSpec {
        images: images.collect_map(),
        application: json!(public).to_string(),
        ..spec
    }
}

/// Returns the whole project after `changed` was deployed over `earlier`.
#[must_use]
pub fn merge(mut earlier: Application, changed: &Application) -> Application {
    earlier.services.retain(|service| changed.service(&service.name).is_none());
    let workloads = Vec::from_iter(earlier.services.iter().map(|service| &service.workload));
    let workloads = json!(workloads).to_string();
    let is_needed = |object: &Manifest| {
        if object.is_configuration() {
            return workloads.contains(&json!(object.name()).to_string());
        }
        !earlier.services.is_empty()
    };
    earlier.shared.retain(|object| {
        is_needed(object) && !changed.shared.iter().any(|other| other.is_same_object(object))
    });

    let mut merged = changed.clone();
    merged.shared.extend(earlier.shared);
    merged.shared.sort_by_cached_key(Manifest::id);
    merged.services.extend(earlier.services);
    merged.sort_services();
    merged
}

fn started(services: &[ServiceStatus]) -> BTreeSet<String> {
    let started = services.iter().filter(|service| service.state != ServiceState::Waiting);
    started.map(|service| service.name.clone()).collect_set()
}

impl History {
    /// Returns the releases before `number`.
    #[must_use]
    pub fn before(&self, number: u32) -> Self {
        Self(self.0.iter().filter(|release| release.spec.number < number).cloned().collect())
    }

    /// Returns the number that the next release must have.
    #[must_use]
    pub fn next_number(&self) -> u32 {
        self.0.last().map_or(1, |last| last.spec.number.saturating_add(1))
    }

    /// Returns the release whose manifests were applied last.
    #[must_use]
    pub fn current(&self) -> Option<&ComposeRelease> {
        self.0.iter().rfind(|release| release.phase().leaves_changes())
    }

    /// Returns the current release, unless that has failed.
    #[must_use]
    pub fn working(&self) -> Option<&ComposeRelease> {
        self.current().filter(|release| release.phase().may_have_succeeded())
    }

    /// Returns the releases after the last one that has succeeded.
    pub(crate) fn since_success(&self) -> &[ComposeRelease] {
        let success = self.0.iter().rposition(|release| release.phase().may_have_succeeded());
        &self.0[success.map_or(0, |index| index + 1)..]
    }

    /// Returns the version of each service that was applied last. A release that has failed counts
    /// only for the services that it has started.
    ///
    /// # Errors
    /// If one of those releases is damaged.
    pub fn deployed(&self) -> Result<Application> {
        let success = self.0.iter().rfind(|release| release.phase().may_have_succeeded());
        let mut deployed =
            success.map(|release| application_of(&release.spec)).transpose()?.unwrap_or_default();

        for release in self.since_success().iter().filter(|later| later.phase().leaves_changes()) {
            let status = &release.status;
            let mut own = application_of(&release.spec)?;
            if !status.services.is_empty() {
                own.retain(&(&started(&status.services) - &started(&status.returning_services)));
            }
            deployed = merge(deployed, &own);
        }
        Ok(deployed)
    }

    /// Returns release `number`, if a rollback may return to it.
    ///
    /// # Errors
    /// If it is not kept, or has not succeeded.
    pub fn succeeded(&self, number: u32) -> Result<&ComposeRelease> {
        let found = self.0.iter().find(|release| release.spec.number == number);
        let release = found.ok_or(Error::NotKept(number))?;
        if !release.phase().may_have_succeeded() {
            return Err(Error::NeverSucceeded(number));
        }
        Ok(release)
    }

    /// Returns the release to which `rollback` returns by default.
    ///
    /// # Errors
    /// If there is none.
    pub fn rollback_target(&self) -> Result<&ComposeRelease> {
        let in_progress = self.0.last().filter(|last| !last.phase().is_finished());
        let current = in_progress.or(self.current()).ok_or(Error::NoReleases)?;
        let has_worked = current.phase().may_have_succeeded();
        if !has_worked && let Some(number) = current.spec.rollback_to {
            return self.succeeded(number);
        }

        let mut earlier = self.0.iter().filter(|release| {
            release.spec.number < current.spec.number && release.phase().may_have_succeeded()
        });
        // A release that only uploads files has the manifests of the one before.
        let different = earlier
            .clone()
            .rfind(|release| !has_worked || release.spec.application != current.spec.application);
        different.or(earlier.next_back()).ok_or(Error::NoEarlierRelease)
    }

    /// Returns the RecoveryPoint with the data as release `number` left it.
    ///
    /// # Errors
    /// If the first later release that may have changed data has none, or there is no such release.
    pub fn recovery_point_after(&self, number: u32) -> Result<&str> {
        let later = self.0.iter().filter(|release| release.spec.number > number);
        let mut found = Err(Error::DataUnchanged(number));

        for (expected, release) in (number + 1..).zip(later) {
            if release.spec.number != expected || release.phase() == ReleasePhase::Unknown {
                return Err(Error::RecordGone(expected));
            }
            if release.status.may_have_changed_data {
                found = release.status.recovery_point.as_deref().ok_or(Error::NoSnapshot(expected));
                // After a return, the earlier release went on writing until the next one came.
                if release.phase() != ReleasePhase::RolledBack {
                    break;
                }
            } else if release.phase().leaves_changes() {
                found = Err(Error::DataUnchanged(number));
            }
        }
        found
    }

    /// Returns the kind of the next snapshot. Attempts to fix a failed release must not displace the
    /// one that undoes it.
    pub(crate) fn snapshot_trigger(&self) -> Trigger {
        let mut failed = self.since_success().iter().filter(|own| own.phase().leaves_changes());
        if failed.any(|release| release.status.recovery_point.is_some()) {
            Trigger::Retry
        } else {
            Trigger::Release
        }
    }

    /// Returns the releases that are no longer kept.
    pub(crate) fn expired(&self) -> impl Iterator<Item = &ComposeRelease> {
        let successes = self.0.iter().rev().filter(|release| release.phase().may_have_succeeded());
        let successes =
            successes.take(KEPT_SUCCESSES).map(|release| release.spec.number).collect_set();
        let oldest = successes.iter().nth_back(KEPT_SUCCESSES - 1).copied();

        // The successor of a release has the snapshot of its data.
        let is_kept = move |index: usize, number: u32| {
            successes.contains(&number)
                || successes.contains(&number.saturating_sub(1))
                || (index < MAX_RELEASES && oldest.is_none_or(|oldest| number > oldest))
        };
        self.0.iter().rev().enumerate().filter_map(move |(index, release)| {
            let is_expired = release.phase().is_finished() && !is_kept(index, release.spec.number);
            is_expired.then_some(release)
        })
    }
}

#[cfg(test)]
mod tests {
    use ReleasePhase::{Failed, Interrupted, Rejected, RolledBack, Succeeded};
    use compose::ManifestKind;

    use super::*;

    /// Numbers the releases, each of which has an outcome and manifests.
    fn history(releases: &[(ReleasePhase, &str)]) -> History {
        let release = |(number, (phase, application)): (u32, &(ReleasePhase, &str))| {
            let mut release = ComposeRelease::default();
            release.spec.number = number;
            release.spec.application = (*application).to_owned();
            release.status.phase = *phase;
            release
        };
        History((1..).zip(releases).map(release).collect())
    }

    #[test]
    fn rollback_returns_to_the_last_other_release_that_worked() {
        for (releases, expected) in [
            (&[(Succeeded, "a"), (Succeeded, "b")][..], Some(1)),
            (&[(Succeeded, "a"), (Succeeded, "b"), (Succeeded, "b")], Some(1)),
            (&[(Succeeded, "a"), (Succeeded, "b"), (Failed, "b")], Some(2)),
            (&[(Succeeded, "a"), (Failed, "b"), (Failed, "c")], Some(1)),
            (&[(Succeeded, "a"), (Succeeded, "b"), (RolledBack, "c")], Some(1)),
            (&[(Succeeded, "a"), (Succeeded, "b"), (Rejected, "c")], Some(1)),
            (&[(Failed, "a"), (Succeeded, "b")], None),
        ] {
            let target = history(releases).rollback_target().ok().map(|found| found.spec.number);
            assert_eq!(target, expected, "{releases:?}");
        }
    }

    #[test]
    fn interrupted_rollback_is_repeated_and_not_reversed() {
        let mut all = history(&[(Succeeded, "a"), (Succeeded, "b"), (Interrupted, "a")]);
        all.0[2].spec.rollback_to = Some(1);
        assert_eq!(all.rollback_target().unwrap().spec.number, 1);
    }

    #[test]
    fn data_returns_from_before_the_first_release_that_changed_it() {
        let mut all = history(&[(Succeeded, "a"), (Succeeded, "b"), (Failed, "c"), (Failed, "c")]);
        all.recovery_point_after(1).unwrap_err();

        for release in &mut all.0[2..] {
            release.status.may_have_changed_data = true;
            release.status.recovery_point = Some(format!("before-{}", release.spec.number));
        }
        assert_eq!(all.recovery_point_after(1).unwrap(), "before-3");

        all.0[2].status.recovery_point = None;
        all.recovery_point_after(1).expect_err("the next snapshot has the bad migration");
        all.0.remove(2);
        all.recovery_point_after(1).unwrap_err();
    }

    #[test]
    fn data_keeps_what_was_written_after_a_return() {
        let mut all = history(&[(Succeeded, "a"), (RolledBack, "b"), (Succeeded, "c")]);
        for release in &mut all.0[1..] {
            release.status.may_have_changed_data = true;
            release.status.recovery_point = Some(format!("before-{}", release.spec.number));
        }
        assert_eq!(all.recovery_point_after(1).unwrap(), "before-3");
        assert_eq!(all.before(3).recovery_point_after(1).unwrap(), "before-2");
        assert_eq!(all.before(3).snapshot_trigger(), Trigger::Release);

        all.0[2].status.may_have_changed_data = false;
        all.recovery_point_after(1).unwrap_err();
    }

    #[test]
    fn only_the_first_snapshot_after_a_success_is_no_retry() {
        let mut all = history(&[(Succeeded, "a"), (Failed, "b"), (Failed, "b"), (Succeeded, "c")]);
        all.0[2].status.recovery_point = Some("before-3".to_owned());

        let triggers = [3, 4, 5].map(|number| all.before(number).snapshot_trigger());
        assert_eq!(triggers, [Trigger::Release, Trigger::Retry, Trigger::Release]);
    }

    #[test]
    fn failures_never_displace_the_last_success() {
        let expired = |all: History| Vec::from_iter(all.expired().map(|old| old.spec.number));
        let failures = [&[(Succeeded, "a")][..], &[(Failed, "b"); MAX_RELEASES + 2]].concat();
        assert_eq!(expired(history(&failures)), [3]);
        assert_eq!(expired(history(&[(Succeeded, "a"); KEPT_SUCCESSES + 1])), [1]);
    }

    #[test]
    fn release_has_no_data_of_secrets() {
        let secret = json!({"kind": "Secret", "metadata": {"name": "web-env"}, "data": {"A": "aHVudGVyMg=="}});
        let shared = vec![Manifest::from_json(&secret).unwrap()];
        let application = Application { shared, ..Application::default() };

        let recorded = with_application(ComposeReleaseSpec::default(), &application);
        assert_eq!(
            application_of(&recorded).unwrap().shared,
            [ManifestKind::Secret.named("web-env")]
        );
    }
}
