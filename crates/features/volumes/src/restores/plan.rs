//! Chooses the copy that each claim gets, and stops if that passes over a newer one. All of it is pure.

use std::collections::BTreeMap;

use client::Key;
use client::local_volumes::annotation;
use collect_btree::CollectBTree as _;
use kinds::restore::{
    CopyKind, CopyVerdict, KnownCopy, RestoreOptions, RestoreReason, RestoredVolume,
};
use store_backup::recovery::volumes::RecoveryOptions;
use well_known::annotations::RESTORED_FROM;

use super::copies::{DataCopy, FoundPoint, Source, Tenant, is_in_time, names_point, node_id};
use super::request::{Cause, Restore};
use super::survey::{Survey, VolumeInfo};
use crate::catalog::{Point, sha256};
use crate::claims::connected_claims;

/// How many copies of a claim a status lists with each verdict.
const MAX_LISTED_COPIES: usize = 5;

/// What a restore has found, and will do.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    pub(crate) copies: Vec<KnownCopy>,
    pub(crate) volumes: Vec<RestoredVolume>,
    /// The ID of the point with the namespace's metadata and objects.
    pub(crate) point: Option<String>,
    /// See `RestoreStatus::matching_point`.
    pub(crate) matching_point: Option<String>,
    /// Whether a claim keeps or gets later data than `point` has, which the user has not chosen.
    pub(crate) outruns_point: bool,
    /// Whether a copy on a node replaces data, as when a restore is undone. No objects come with that.
    pub(crate) is_undo: bool,
    /// After a restore of the cluster, a claim that has outlived the point of the others.
    pub(crate) survivor: Option<Survivor>,
    pub(crate) notes: Vec<String>,
    /// Why the restore must not start.
    pub(crate) obstacle: Option<Cause>,
}

#[derive(Debug)]
pub(crate) struct Survivor {
    pub(crate) claim: String,
    /// The name of the point.
    pub(crate) point: String,
}

/// What one claim gets.
enum Choice<'a> {
    /// It keeps its data.
    Keep,
    Restore(DataCopy<'a>),
    /// It has no copy to get.
    Nothing,
}

struct Planner<'a> {
    restore: &'a Restore,
    options: &'a RestoreOptions,
    survey: &'a Survey,
    tenant: Tenant<'a>,
    /// The point that `spec.from` names.
    named_point: Option<&'a Point>,
    choices: BTreeMap<String, Choice<'a>>,
}

fn unsuitable<T>(message: String) -> Result<T, Cause> {
    Err(Cause::new(RestoreReason::Unsuitable, message))
}

/// Returns whether the data that has outlived a lost host belongs to `point` rather than to the
/// objects of the cluster's backup. A point that has failed to save its objects may.
pub(super) fn outdates_objects(point: &Point, options: &RecoveryOptions) -> bool {
    let has_failed = point.objects_digest.is_none() && !point.is_legacy();
    options.replaced_node.is_some()
        && options.objects_revision.is_some_and(|revision| has_failed || point.revision > revision)
}

pub(crate) fn plan(restore: &Restore, survey: &Survey) -> Plan {
    let mut plan = Plan::default();
    let options = &restore.spec.options;

    let result = Tenant::of(restore, survey).and_then(|tenant| {
        let mut points = tenant.points.iter().map(|found| found.point);
        let named_point =
            points.rfind(|point| options.from.iter().any(|word| names_point(word, point)));
        Planner { restore, options, survey, tenant, named_point, choices: BTreeMap::new() }
            .run(&mut plan)
    });
    plan.obstacle = result.err();
    plan
}

impl<'a> Planner<'a> {
    fn run(mut self, plan: &mut Plan) -> Result<(), Cause> {
        if self.options.target_claim_name.is_some() && self.options.claim_name.is_none() {
            return unsuitable("targetClaimName needs claimName".to_owned());
        }

        let eligible = Vec::from_iter(
            self.tenant
                .points
                .iter()
                .map(|found| found.point)
                .filter(|point| self.is_eligible(point)),
        );
        plan.point = eligible.last().map(|point| point.id.clone());

        let mut pending = self.first_claims(&eligible);
        while let Some(claim) = pending.pop() {
            if !self.choices.contains_key(&claim) {
                let choice = self.choose(&claim);
                pending.extend(self.companions(&claim, &choice));
                pending.extend(self.later_claims(&claim, &choice));
                self.choices.insert(claim, choice);
            }
        }

        // The objects come from the same moment as the data.
        let chosen = Vec::from_iter(eligible.iter().filter(|point| self.is_chosen(point)));
        plan.point = chosen.last().map(|point| point.id.clone()).or(plan.point.take());
        let matching =
            self.choices.iter().find_map(|(claim, choice)| self.matching_point(claim, choice));
        let point = chosen.last().copied().or(eligible.last());
        let matching = matching.or(point.copied().filter(|point| self.replaces_objects(point)));
        plan.matching_point = matching.map(|point| point.id.clone());

        let is_point_chosen = self.named_point.is_some() || self.options.time.is_some();
        let keeps_data = self.choices.values().any(|choice| matches!(choice, Choice::Keep));
        plan.outruns_point = !is_point_chosen && (keeps_data || self.claim_from_a_node().is_some());

        let replaced = self.claim_from_a_node().and_then(|claim| self.target_volume(claim));
        plan.is_undo = self.named_point.is_none() && replaced.is_some_and(|own| self.has_data(own));
        if plan.is_undo {
            plan.point = None;
        }

        for (claim, choice) in &self.choices {
            plan.copies.extend(self.judge_copies(claim, choice));
        }
        plan.notes = self.notes();
        if self.is_recovery() {
            plan.survivor = chosen.last().and_then(|point| self.survivor(point));
        }

        self.check_request(plan)?;
        check_newer_copies(&plan.copies)?;
        for (claim, choice) in &self.choices {
            self.check_history(claim, choice)?;
            self.check_companions(claim, choice)?;
        }
        if let Some((first, other)) = chosen.first().zip(chosen.last())
            && first.id != other.id
            && !self.options.skip_companions
        {
            let message = format!(
                "the claims would have data from different times, {} and {}. Restore from one point, or skip the companions",
                first.name, other.name
            );
            return Err(Cause::new(RestoreReason::Ambiguous, message));
        }
        self.check_named_copies()?;
        for (claim, choice) in &self.choices {
            plan.volumes.extend(self.place(claim, choice)?);
        }

        // Volumes must get their newest data, so the older point can only come afterwards.
        match eligible.last().and_then(|chosen| self.left_out_objects(chosen)) {
            Some(warning) if plan.volumes.is_empty() => {
                return Err(Cause::new(RestoreReason::Ambiguous, warning));
            }
            warning => plan.notes.extend(warning),
        }
        Ok(())
    }

    fn is_eligible(&self, point: &Point) -> bool {
        is_in_time(point.latest_time(), self.options)
            && self.named_point.is_none_or(|named| named.id == point.id)
    }

    /// Returns whether a claim gets its data from `point`. One of 0.2.0 has only that claim.
    fn is_chosen(&self, point: &Point) -> bool {
        let is_from_it = |choice: &Choice<'_>| matches!(choice, Choice::Restore(copy) if copy.point().is_some_and(|own| own.id == point.id));
        !point.is_legacy() && self.choices.values().any(is_from_it)
    }

    /// Returns whether a point lacks no claim that another one could supply.
    fn is_complete(&self, found: FoundPoint<'_>) -> bool {
        let has = |found: FoundPoint<'_>, claim| {
            found.point.backup_of(claim).is_some_and(|backup| !found.catalog.is_damaged(backup))
        };
        let mut lacking = found.point.claims().filter(|claim| !has(found, *claim));
        lacking.all(|claim| {
            !self
                .tenant
                .points
                .iter()
                .any(|other| self.is_eligible(other.point) && has(*other, claim))
        })
    }

    /// Returns the point whose objects fit the data that a claim gets after a restore of the cluster.
    /// If it lacks them, the restore reports that.
    fn matching_point(&self, claim: &str, choice: &Choice<'a>) -> Option<&'a Point> {
        let Choice::Restore(copy) = choice else { return None };
        let options = self.target_volume(claim)?.recovery.as_ref()?;

        // The cluster's own objects must fit the release that runs.
        let is_system = self.restore.spec.namespace == "kube-system";
        if options.objects_revision.is_none()
            || self.options.skip_objects
            || is_system
            || !self.is_in_place(claim)
        {
            return None;
        }

        let last = self.tenant.copies(claim).iter().find_map(DataCopy::point);
        copy.point().or(last.filter(|point| outdates_objects(point, options)))
    }

    /// Finds a claim of `point` whose data on a node has changed since, and is not replaced.
    fn survivor(&self, point: &Point) -> Option<Survivor> {
        let has_outlived = |claim: &&str| {
            let copies = self.tenant.copies(claim);
            let is_backup =
                |copy: &&DataCopy<'_>| copy.point().is_some_and(|own| own.id == point.id);
            copies.iter().find(is_backup).is_some_and(|backup| {
                copies.iter().any(|copy| {
                    copy.kind != CopyKind::Trash
                        && copy.is_origin_of(backup)
                        && !copy.is_contained_in(backup)
                })
            })
        };

        // A time takes all claims back, one after the other.
        if self.options.time.is_some() {
            return None;
        }
        let mut others = point
            .claims()
            .filter(|claim| !matches!(self.choices.get(*claim), Some(Choice::Restore(_))));
        let claim = others.find(has_outlived)?;
        Some(Survivor { claim: claim.to_owned(), point: point.name.clone() })
    }

    /// Returns whether the request takes a whole namespace back to `point`, code included.
    fn replaces_objects(&self, point: &Point) -> bool {
        (self.options.replace || self.restore.spec.after_revision.is_some())
            && self.options.has_objects()
            && point.objects_digest.is_some()
            && !self.restore.spec.rehearsal
            && self.restore.target_namespace() != "kube-system"
            && self.claim_from_a_node().is_none()
    }

    /// Returns a claim that gets a copy on a node, such as one in the trash.
    fn claim_from_a_node(&self) -> Option<&String> {
        let is_from_node = |choice: &Choice<'_>| matches!(choice, Choice::Restore(copy) if copy.backup().is_none());
        self.choices.iter().find_map(|(claim, choice)| is_from_node(choice).then_some(claim))
    }

    /// Keeps a request that names only some of the copies in the trash from mixing two moments.
    fn check_named_copies(&self) -> Result<(), Cause> {
        let Some(named) = self.claim_from_a_node() else { return Ok(()) };
        if self.options.skip_companions || !self.names_only_node_copies() {
            return Ok(());
        }

        let was_replaced = |(claim, choice): &(&String, &Choice<'_>)| {
            matches!(choice, Choice::Keep)
                && self.tenant.copies(claim).iter().any(|copy| copy.kind == CopyKind::Trash)
        };
        let Some((other, _)) = self.choices.iter().find(was_replaced) else { return Ok(()) };
        let message = format!(
            "claim {other} would keep its data, and {named} get a copy from another time. Name a copy for each claim that the trash has, or skip the companions"
        );
        Err(Cause::new(RestoreReason::Ambiguous, message))
    }

    /// Returns whether the request is for a namespace, and names copies but no point.
    fn names_only_node_copies(&self) -> bool {
        self.options.claim_name.is_none()
            && self.named_point.is_none()
            && !self.options.from.is_empty()
    }

    /// Returns the claims that were created after the cluster's backup, and that the matching objects use.
    fn later_claims(&self, claim: &str, choice: &Choice<'a>) -> Vec<String> {
        let revision =
            self.target_volume(claim).and_then(|volume| volume.recovery.as_ref()?.objects_revision);
        let point =
            self.matching_point(claim, choice).filter(|point| Some(point.revision) > revision);

        point.map(|point| self.missing_claims(point)).unwrap_or_default()
    }

    fn missing_claims(&self, point: &Point) -> Vec<String> {
        let is_missing = |claim: &&str| {
            self.target_volume(claim).is_none()
                && !self.survey.claims.contains_key(&self.restore.target_claim(claim))
        };
        point.claims().filter(is_missing).map(str::to_owned).collect()
    }

    /// Returns whether the named claim is one of those that come back after a restore of the cluster.
    fn is_recovery(&self) -> bool {
        let volume = self.options.claim_name.as_ref().and_then(|claim| self.target_volume(claim));
        volume.is_some_and(|volume| volume.is_held && volume.recovery.is_some())
    }

    /// Returns whether the data returns to the claim that it came from.
    fn is_in_place(&self, claim: &str) -> bool {
        self.restore.target_claim(claim) == Key::new(&self.restore.spec.namespace, claim)
    }

    fn target_volume(&self, claim: &str) -> Option<&'a VolumeInfo> {
        self.survey.volume_of(&self.restore.target_claim(claim))
    }

    /// Returns whether pods can use data of this volume now.
    fn has_data(&self, volume: &VolumeInfo) -> bool {
        !volume.is_held && self.survey.data_on(&volume.node, &volume.name).is_some()
    }

    /// Returns the claims that the request names.
    fn first_claims(&self, eligible: &[&Point]) -> Vec<String> {
        if let Some(claim) = &self.options.claim_name {
            return vec![claim.clone()];
        }

        if let (Some(_), Some(point)) = (self.restore.spec.after_revision, self.named_point) {
            return self.missing_claims(point);
        }

        // A point of 0.2.0 has one volume.
        let start = eligible.iter().rposition(|point| !point.is_legacy()).unwrap_or_default();
        let mut claims = Vec::new();
        for point in &eligible[start..] {
            claims.extend(point.claims().map(str::to_owned));
        }

        let namespace = self.restore.target_namespace();
        let held = self.survey.volumes.iter().filter(|volume| {
            volume.is_held && volume.is_bound && volume.claim.namespace == namespace
        });
        claims.extend(held.map(|volume| volume.claim.name.clone()));
        claims
    }

    fn choose(&self, claim: &str) -> Choice<'a> {
        let copies = self.tenant.copies(claim);
        let named = copies.iter().find(|copy| {
            matches!(copy.source, Source::Node(_)) && self.options.from.contains(&copy.id)
        });

        let is_left_out = named.is_none() && self.names_only_node_copies();
        if (!self.options.replace || is_left_out)
            && self.target_volume(claim).is_some_and(|volume| self.has_data(volume))
        {
            return Choice::Keep;
        }

        let backups = || {
            copies.iter().filter(|copy| copy.point().is_some_and(|point| self.is_eligible(point)))
        };
        let undamaged = || backups().filter(|copy| copy.kind != CopyKind::DamagedBackup);
        let is_with_all = self.options.claim_name.is_none() || self.is_recovery();
        let is_whole = |copy: &&DataCopy<'_>| match copy.source {
            Source::Backup(found, backup) => {
                self.options.skip_companions
                    || (found.catalog.has_companions(found.point, backup)
                        && (!is_with_all || self.is_complete(found)))
            }
            _ => false,
        };

        // Damage may not affect every snapshot of a repository, so the user may try one.
        let damaged = self.named_point.and_then(|_| backups().next());
        let chosen =
            named.or_else(|| undamaged().find(is_whole)).or_else(|| undamaged().next()).or(damaged);
        chosen.cloned().map_or(Choice::Nothing, Choice::Restore)
    }

    /// Returns the claims that must be restored with `claim`, or must go to its new node.
    fn companions(&self, claim: &str, choice: &Choice<'_>) -> Vec<String> {
        let Choice::Restore(copy) = choice else { return Vec::new() };
        if self.options.skip_companions || !self.is_in_place(claim) {
            return Vec::new();
        }

        let backup =
            copy.backup().or_else(|| self.tenant.copies(claim).iter().find_map(DataCopy::backup));
        let mut companions = backup.map(|backup| backup.companions.clone()).unwrap_or_default();
        if self
            .target_volume(claim)
            .is_some_and(|volume| !self.survey.nodes.by_node.contains_key(&volume.node))
        {
            let claims_of_pods =
                Vec::from_iter(self.survey.pods.iter().map(|pod| pod.claims.clone()));
            companions.extend(
                connected_claims(claim, &claims_of_pods)
                    .into_iter()
                    .filter(|other| self.target_volume(other).is_some()),
            );
        }
        companions
    }

    /// Says what the restore does with each copy of a claim.
    fn judge_copies(&self, claim: &str, choice: &Choice<'_>) -> Vec<KnownCopy> {
        let copies = self.tenant.copies(claim);
        let mut counts = BTreeMap::<CopyVerdict, usize>::new();
        let mut listed = Vec::new();

        for copy in &copies {
            let verdict = match choice {
                Choice::Keep if copy.kind == CopyKind::Current && self.is_in_place(claim) => {
                    CopyVerdict::Chosen
                }
                Choice::Restore(chosen) => self.verdict(claim, copy, chosen, &copies),
                _ => CopyVerdict::Unused,
            };

            let count = counts.entry(verdict).or_default();
            *count += 1;
            if *count <= MAX_LISTED_COPIES {
                let DataCopy { id, kind, location, time, .. } = copy.clone();
                listed.push(KnownCopy {
                    claim_name: claim.to_owned(),
                    id,
                    kind,
                    location: location.to_owned(),
                    time: time.map(Into::into),
                    verdict,
                });
            }
        }
        listed
    }

    fn verdict(
        &self,
        claim: &str,
        copy: &DataCopy<'_>,
        chosen: &DataCopy<'_>,
        all: &[DataCopy<'_>],
    ) -> CopyVerdict {
        let options = self.options;
        if (&copy.id, copy.location, copy.time) == (&chosen.id, chosen.location, chosen.time) {
            return CopyVerdict::Chosen;
        }

        // A second claim takes nothing away from one that still has its data.
        let is_second_claim = !self.is_in_place(claim)
            && (self.restore.spec.rehearsal
                || all.iter().any(|copy| copy.kind == CopyKind::Current));
        let may_hold_target =
            self.target_volume(claim).is_some_and(|volume| copy.id == node_id(&volume.node));
        let seems_older = copy.time <= chosen.time && !copy.may_follow(chosen, self.survey.now);
        let is_older = copy.time.is_some() && (seems_older || chosen.is_origin_of(copy));
        if is_older || (is_second_claim && !may_hold_target) {
            return CopyVerdict::Unused;
        }

        // A user who chooses a time or a point knows that later backups exist, but may not know of
        // data that no backup has.
        let is_chosen_by_name = self.named_point.is_some() || chosen.backup().is_none();
        let is_known_to_user = match copy.source {
            Source::Backup(found, _) => {
                is_chosen_by_name || !is_in_time(found.point.latest_time(), options)
            }
            Source::OutOfReach => {
                self.named_point.is_some()
                    || copy.time.is_some_and(|time| !is_in_time(time, options))
            }
            Source::Node(_) if all.iter().any(|backup| copy.is_contained_in(backup)) => {
                return CopyVerdict::Unused;
            }
            Source::Node(_) => copy.kind == CopyKind::Current && options.replace,
            Source::SilentNode => false,
        };
        if is_known_to_user || options.decline_all || options.decline.contains(&copy.id) {
            CopyVerdict::Declined
        } else {
            CopyVerdict::Newer
        }
    }

    /// Names the claims that are not restored, or that lose data.
    fn notes(&self) -> Vec<String> {
        let mut notes =
            Vec::from_iter(self.choices.iter().filter_map(|(claim, choice)| match choice {
                Choice::Keep => Some(format!(
                    "claim {} has data, and keeps it",
                    self.restore.target_claim(claim).name
                )),
                Choice::Nothing => Some(format!("claim {claim} has no usable backup")),
                Choice::Restore(_) => {
                    let volume =
                        self.target_volume(claim).filter(|volume| self.has_data(volume))?;
                    let fate = match &volume.folder {
                        Some(folder) => format!("renames in {}", folder.display()),
                        None => "moves to the trash".to_owned(),
                    };
                    Some(format!("claim {} has data, which a restore {fate}", volume.claim))
                }
            }));

        if self.options.claim_name.is_none() && !self.restore.spec.rehearsal {
            let mut others = self.tenant.claims_on_nodes();
            others.extend(
                self.tenant
                    .points
                    .iter()
                    .flat_map(|found| &found.point.volumes)
                    .map(|backup| backup.claim_name()),
            );
            others.retain(|claim| {
                !self.choices.contains_key(*claim) && self.target_volume(claim).is_none()
            });
            notes.extend(others.iter().map(|claim| {
                format!("claim {claim} is not in this recovery point, but has data in the trash, on a node or in another point")
            }));
        }
        notes
    }

    /// Checks that there is something to restore, and that it is what the request names.
    fn check_request(&self, plan: &Plan) -> Result<(), Cause> {
        let no_backup = |message: String| Err(Cause::new(RestoreReason::NoBackup, message));
        let namespace = &self.restore.spec.namespace;
        let mut hint = self
            .survey
            .unreadable_targets
            .values()
            .next()
            .map(|error| format!(": {error}"))
            .unwrap_or_default();
        if let (Some(foreign), None) = (self.tenant.foreign_points.last(), &self.restore.requester)
        {
            hint +=
                &format!(". Another namespace of that name has the point {}", foreign.point.name);
        }

        let chosen = Vec::from_iter(self.choices.values().filter_map(|choice| {
            if let Choice::Restore(copy) = choice { Some(copy) } else { None }
        }));
        match self.options.claim_name.as_ref().map(|claim| (claim, &self.choices[claim])) {
            Some((claim, Choice::Keep)) => {
                let target = self.restore.target_claim(claim);
                return Err(Cause::new(
                    RestoreReason::ClaimHasData,
                    format!("claim {target} exists and has data"),
                ));
            }
            Some((claim, Choice::Nothing)) => {
                return no_backup(format!(
                    "{namespace}/{claim} has no backup that matches and is undamaged{hint}"
                ));
            }
            None if plan.point.is_none() && chosen.is_empty() => {
                return no_backup(format!(
                    "namespace {namespace} has no backup that matches{hint}"
                ));
            }
            _ => {}
        }

        let is_used = |word: &&String| {
            self.named_point.is_some_and(|point| names_point(word, point))
                || chosen.iter().any(|copy| copy.id == **word)
        };
        match self.options.from.iter().find(|word| !is_used(word)) {
            Some(word) => {
                no_backup(format!("{word} names no copy that can be restored here{hint}"))
            }
            None => Ok(()),
        }
    }

    /// Warns that a point from after an incomplete restore lacks what that restore has left out.
    fn left_out_objects(&self, chosen: &Point) -> Option<String> {
        if self.is_point_chosen_by_user() || !self.options.has_objects() {
            return None;
        }

        let namespace = &self.restore.spec.namespace;
        let incomplete = self.survey.restores.iter().filter(|other| {
            other.is_left_incomplete()
                && other.spec.namespace == *namespace
                && other.target_namespace() == *namespace
        });
        let is_foreign =
            |id: &str| self.tenant.foreign_points.iter().any(|found| found.point.id == id);
        let (other, id) = incomplete
            .filter_map(|other| Some((other, other.status.recovery_point.as_deref()?)))
            .find(|(_, id)| *id != chosen.id && !is_foreign(id))?;

        let former = self.tenant.points.iter().find(|found| found.point.id == id);
        let former = former.map_or("an older point", |found| &found.point.name);
        Some(format!(
            "the restore {} was incomplete, so the point {} may lack objects. Once the claims have their data, restore from {former}, and replace nothing. If you need nothing of it, delete that restore",
            other.metadata.name.as_deref().unwrap_or_default(),
            chosen.name
        ))
    }

    /// A rehearsal asks for the newest point, whatever it holds.
    fn is_point_chosen_by_user(&self) -> bool {
        self.named_point.is_some() || self.options.time.is_some() || self.restore.spec.rehearsal
    }

    /// The newest backup of a claim that was recreated may be of an empty volume.
    fn check_history(&self, claim: &str, choice: &Choice<'_>) -> Result<(), Cause> {
        let Choice::Restore(chosen) = choice else { return Ok(()) };
        let Some(newest) = chosen.backup() else { return Ok(()) };

        let has_lost_it = self.target_volume(claim).is_some_and(|volume| {
            volume.is_held || (volume.name == newest.volume && !self.has_data(volume))
        });
        if self.is_point_chosen_by_user()
            || has_lost_it
            || annotation(&newest.claim.metadata, RESTORED_FROM).is_some()
        {
            return Ok(());
        }

        let copies = self.tenant.copies(claim);
        let Some(former) = copies.iter().find(|copy| {
            copy.time < chosen.time
                && copy.backup().is_some_and(|backup| backup.volume != newest.volume)
        }) else {
            return Ok(());
        };
        let message = format!(
            "claim {claim} has been recreated. Restore from {} for its former volume, or from {} for its latest one",
            former.id, chosen.id
        );
        Err(Cause::new(RestoreReason::Ambiguous, message))
    }

    /// The volumes of a pod, such as a database and its WAL, must come from one instant.
    fn check_companions(&self, claim: &str, choice: &Choice<'_>) -> Result<(), Cause> {
        let Choice::Restore(DataCopy { source: Source::Backup(found, backup), .. }) = choice else {
            return Ok(());
        };
        let differs = |companion: &&String| match self.choices.get(*companion) {
            Some(Choice::Keep) => true,
            Some(Choice::Restore(other)) => {
                other.point().is_none_or(|point| point.id != found.point.id)
            }
            Some(Choice::Nothing) => self
                .tenant
                .copies(companion)
                .iter()
                .any(|copy| matches!(copy.source, Source::Node(_))),
            None => false,
        };

        match backup.companions.iter().find(differs) {
            Some(companion) if !self.options.skip_companions => Err(Cause::new(
                RestoreReason::Ambiguous,
                format!(
                    "the claims {claim} and {companion} belong to one pod, and would have data from different times. Replace both from one point, or skip the companions"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Decides which volume and node get the data of a claim.
    fn place(&self, claim: &str, choice: &Choice<'_>) -> Result<Option<RestoredVolume>, Cause> {
        let key = self.restore.target_claim(claim);
        let existing = self.target_volume(claim);
        let is_stranded =
            existing.is_some_and(|volume| !self.survey.nodes.by_node.contains_key(&volume.node));

        // A stranded companion without a backup only follows the others, so that its pod is scheduled.
        let copy = match choice {
            Choice::Restore(copy) => Some(copy),
            Choice::Nothing if is_stranded && self.options.claim_name.is_some() => None,
            _ => return Ok(None),
        };

        let mut point = copy.and_then(DataCopy::point);
        let mut identity = None;
        if let Some(DataCopy { source: Source::Node(data), kind, id, .. }) = copy {
            point = self.tenant.copies(claim).iter().find_map(DataCopy::point);
            if *kind == CopyKind::Retained
                || !self.is_in_place(claim)
                || (existing.is_none() && point.is_none())
            {
                return unsuitable(format!(
                    "the copy {id} returns only with its own claim. Undelete that"
                ));
            }
            identity = Some(data.identity.clone());
        }

        let node = self.choose_node(claim, copy)?;
        let volume_name = self.volume_name(claim, copy)?;
        self.check_pods(&key, &node, copy)?;

        Ok(Some(RestoredVolume {
            source_claim_name: claim.to_owned(),
            claim_name: key.name,
            previous_node: existing.map(|volume| volume.node.clone()),
            previous_identity: self.survey.data_on(&node, &volume_name).cloned(),
            recovery_point: point.map(|point| point.id.clone()),
            volume_name,
            node,
            identity,
            writable_paths: None,
        }))
    }

    fn choose_node(&self, claim: &str, copy: Option<&DataCopy<'_>>) -> Result<String, Cause> {
        let Survey { nodes, schedulable_nodes, .. } = self.survey;
        let existing = self.target_volume(claim);
        let fixed = match copy {
            Some(DataCopy { source: Source::Node(_), location, .. }) => Some(*location),
            _ => existing
                .filter(|volume| self.survey.data_on(&volume.node, &volume.name).is_some())
                .map(|volume| volume.node.as_str()),
        };

        match (fixed, &self.options.node) {
            (Some(fixed), Some(wanted)) if fixed != wanted => {
                return unsuitable(format!(
                    "the data of claim {claim} is on node {fixed}. Restore it there, and then move it"
                ));
            }
            (Some(fixed), _) => return Ok(fixed.to_owned()),
            (None, Some(wanted)) if schedulable_nodes.contains(wanted) => return Ok(wanted.clone()),
            (None, Some(wanted)) => {
                return unsuitable(format!(
                    "node {wanted} does not exist, is not Ready, or is cordoned"
                ));
            }
            (None, None) => {}
        }

        // The same choices for all claims keep those of one pod together.
        let backup = copy.and_then(DataCopy::backup);
        let companions = backup
            .iter()
            .flat_map(|backup| &backup.companions)
            .filter_map(|other| self.target_volume(other));
        let current = existing
            .into_iter()
            .chain(companions)
            .map(|volume| &volume.node)
            .find(|node| nodes.by_node.contains_key(*node));
        let former =
            backup.map(|backup| &backup.node).filter(|node| schedulable_nodes.contains(node));
        current
            .or(former)
            .or(schedulable_nodes.first())
            .cloned()
            .map_or_else(|| unsuitable("no node is Ready".to_owned()), Ok)
    }

    fn volume_name(&self, claim: &str, copy: Option<&DataCopy<'_>>) -> Result<String, Cause> {
        let key = self.restore.target_claim(claim);
        let info = self.survey.claims.get(&key);
        if info.is_some_and(|info| info.is_deleted) {
            return unsuitable(format!(
                "claim {key} is being deleted. Stop its pods, and try again"
            ));
        }
        if info.is_some() && self.options.storage_class_name.is_some() {
            return unsuitable(format!("claim {key} exists, so its StorageClass cannot be chosen"));
        }

        if let Some(volume) = self.target_volume(claim) {
            if volume.is_busy && self.survey.nodes.by_node.contains_key(&volume.node) {
                return unsuitable(format!(
                    "claim {key} is being moved or cloned. Wait for that, or cancel it"
                ));
            }
            return Ok(volume.name.clone());
        }

        // A tenant can name any volume in a claim, so only its own former one is accepted.
        let former = copy.and_then(DataCopy::backup).map(|backup| &backup.volume);
        match info.and_then(|info| info.volume_name.as_ref()) {
            None => Ok(format!(
                "pvc-{:.32}",
                sha256(format!("{}/{claim}", self.restore.uid()).as_bytes())
            )),
            Some(name)
                if former == Some(name)
                    && self.is_in_place(claim)
                    && self.survey.volumes.iter().all(|volume| volume.name != *name) =>
            {
                Ok(name.clone())
            }
            Some(name) => unsuitable(format!(
                "claim {key} exists, and names the volume {name}. Delete it, or restore under another name"
            )),
        }
    }

    fn check_pods(
        &self,
        claim: &Key,
        node: &str,
        copy: Option<&DataCopy<'_>>,
    ) -> Result<(), Cause> {
        if self.options.delete_unmanaged_pods
            || copy.is_some_and(|copy| copy.kind == CopyKind::Current)
        {
            return Ok(());
        }

        let mut unmanaged = self
            .survey
            .pods
            .iter()
            .filter(|pod| !pod.has_controller && pod.claims.contains(&claim.name));
        match unmanaged
            .find(|pod| pod.is_running || pod.node.as_ref().is_some_and(|bound| bound != node))
        {
            Some(pod) => unsuitable(format!(
                "pod {} uses claim {claim}, and no controller would recreate it. To delete it, pass --force or set spec.deleteUnmanagedPods",
                pod.name
            )),
            None => Ok(()),
        }
    }
}

fn check_newer_copies(copies: &[KnownCopy]) -> Result<(), Cause> {
    let newer = copies.iter().filter(|copy| copy.verdict == CopyVerdict::Newer);
    let descriptions = newer
        .map(|KnownCopy { claim_name, id, kind, location, .. }| match kind {
            CopyKind::Unreachable => format!("{id} cannot be read, and may have newer data"),
            CopyKind::Trash => {
                format!("claim {claim_name} has newer data in the trash of {location} ({id})")
            }
            CopyKind::Current | CopyKind::Leftover | CopyKind::Retained => {
                format!("claim {claim_name} has newer data on {location} ({id})")
            }
            _ => format!("claim {claim_name} has a newer backup that is damaged, partial or dated by a wrong clock ({id})"),
        })
        .collect_set();

    if descriptions.is_empty() {
        return Ok(());
    }
    let message = format!(
        "{}. Restore from the newer copy, or decline it",
        Vec::from_iter(descriptions).join("; ")
    );
    Err(Cause::new(RestoreReason::NewerCopy, message))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::Timestamp;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

    use super::*;
    use crate::catalog::{Catalog, FileInfo, RepositoryState, VolumeBackup};
    use crate::restores::request::tests::finished;

    fn namespace(uid: &str) -> ObjectMeta {
        ObjectMeta {
            name: Some("shop".to_owned()),
            uid: Some(uid.to_owned()),
            ..Default::default()
        }
    }

    /// The namespace has the points `before` and `after`, and a former tenant has `foreign`.
    fn survey(earlier: Restore) -> Survey {
        let points = [("foreign", "former", -3), ("before", "own", -2), ("after", "own", -1)];
        let points = points.map(|(name, tenant, second)| Point {
            id: name.to_owned(),
            name: name.to_owned(),
            cluster_id: Some("cluster".to_owned()),
            created_at: Timestamp::from_second(second).unwrap(),
            namespace: namespace(tenant),
            ..Point::default()
        });

        Survey {
            namespace: Some(namespace("own")),
            catalogs: vec![Catalog { points: points.map(Arc::new).into(), ..Catalog::default() }],
            restores: vec![earlier],
            ..Survey::default()
        }
    }

    #[test]
    fn restore_asks_before_it_takes_a_point_from_after_an_incomplete_one() {
        use RestoreReason::{Ambiguous, Incomplete, Restored};

        for (reason, point, from, expected) in [
            (Incomplete, "before", None, Some(Ambiguous)),
            (Incomplete, "lost", None, Some(Ambiguous)),
            (Incomplete, "before", Some("before"), None),
            (Incomplete, "before", Some("after"), None),
            (Incomplete, "after", None, None),
            (Incomplete, "foreign", None, None),
            (Restored, "before", None, None),
        ] {
            let mut earlier = finished("earlier", reason);
            earlier.status.recovery_point = Some(point.to_owned());
            let mut restore = Restore { spec: earlier.spec.clone(), ..Restore::default() };
            restore.spec.options.from.extend(from.map(str::to_owned));

            let obstacle = plan(&restore, &survey(earlier)).obstacle;
            assert_eq!(obstacle.map(|cause| cause.reason), expected, "{point} {from:?}");
        }
    }

    #[test]
    fn volumes_get_their_newest_data_despite_an_incomplete_restore() {
        let mut earlier = finished("earlier", RestoreReason::Incomplete);
        earlier.status.recovery_point = Some("before".to_owned());
        let restore = Restore { spec: earlier.spec.clone(), ..Restore::default() };

        let mut survey = survey(earlier);
        survey.schedulable_nodes.push("n1".to_owned());
        survey.nodes.by_node.insert("n1".to_owned(), Vec::new());

        let mut backup = VolumeBackup { node: "n1".to_owned(), ..VolumeBackup::default() };
        backup.claim.metadata.name = Some("data".to_owned());
        Arc::make_mut(&mut survey.catalogs[0].points[2]).volumes.push(backup.clone());
        let mut repository = RepositoryState::default();
        repository.files.insert(format!("snapshots/{}", backup.snapshot), FileInfo::default());
        survey.catalogs[0].repositories.insert(backup.repository, repository);

        let plan = plan(&restore, &survey);
        assert_eq!(plan.obstacle, None);
        assert_eq!(plan.volumes[0].recovery_point.as_deref(), Some("after"));
        assert!(plan.notes.last().unwrap().contains("restore from before"), "{:?}", plan.notes);
    }
}
