//! The simulated cluster: an API server, two nodes, and one pod that writes to two volumes.
//!
//! The nodes follow the rules of `local_storage::VolumeStore`. A copy takes no time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::Poll;

use anyhow::{Context as _, bail, ensure};
use client::Key;
use client::local_volumes::LocalVolume;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, Pod, PodCondition, PodSpec, PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kinds::volume_move::{CancelMode, MovePhase, VolumeMove};
use parking_lot::{Mutex, MutexGuard};
use testkit::sim::Rng;
use volume_inventory::Volume;

use super::Outcome;
use crate::error::Result;
use crate::moves::backend::{Backend, CopyPass, NodeCall};
use crate::moves::lock;
use crate::moves::plan::{Survey, tests as fixtures};
use crate::moves::steps::{CopyState, has_finalizer};

pub(super) const NODES: [&str; 2] = ["n1", "n2"];
pub(super) const VOLUMES: [&str; 2] = ["data", "wal"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Filling,
    Ready,
    Sealed,
}

/// What one node has of one volume.
#[derive(Debug)]
struct NodeCopy {
    state: State,
    filled_by: Option<String>,
    sealed_by: Option<String>,
    writes: Vec<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PodStage {
    Waiting,
    Running,
    Ready,
}

#[derive(Debug)]
struct Writer {
    uid: String,
    node: &'static str,
    stage: PodStage,
    is_terminating: bool,
}

pub(super) struct World {
    rng: Rng,
    /// Whether calls fail, reads are stale, and pods ignore the node affinity.
    pub(super) has_faults: bool,
    /// Makes resource versions, UIDs and writes unique.
    counter: u64,

    pub(super) moves: BTreeMap<String, VolumeMove>,
    pub(super) created_moves: usize,
    volumes: BTreeMap<String, Volume>,
    /// Every version that was replaced.
    old_moves: Vec<VolumeMove>,
    old_volumes: Vec<Volume>,
    are_claims_recreated: bool,

    /// By volume and node.
    copies: BTreeMap<(String, String), NodeCopy>,
    pod: Option<Writer>,
    /// By volume.
    acknowledged: BTreeMap<String, Vec<u64>>,
    violation: Option<String>,

    /// A user has given up the writes on a target.
    was_forced: bool,
    /// A copy may stay, or stay sealed: a user has forced something, or a frozen leader has called a
    /// node after its move had ended.
    may_be_untidy: bool,
}

#[derive(Clone)]
pub(super) struct Model(Arc<Mutex<World>>);

fn copy_key(volume: &str, node: &str) -> (String, String) {
    (volume.to_owned(), node.to_owned())
}

async fn pause() {
    let mut has_paused = false;
    let poll = |_: &mut std::task::Context<'_>| {
        if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending }
    };
    std::future::poll_fn(poll).await;
}

impl Model {
    pub(super) fn new(rng: Rng) -> Self {
        let copy = || NodeCopy {
            state: State::Ready,
            filled_by: None,
            sealed_by: None,
            writes: Vec::new(),
        };
        let pod = Writer {
            uid: "first".into(),
            node: NODES[0],
            stage: PodStage::Ready,
            is_terminating: false,
        };

        Self(Arc::new(Mutex::new(World {
            rng,
            has_faults: false,
            counter: 0,
            moves: BTreeMap::new(),
            created_moves: 0,
            volumes: VOLUMES.map(|name| (name.to_owned(), fixtures::volume(name, NODES[0]))).into(),
            old_moves: Vec::new(),
            old_volumes: Vec::new(),
            are_claims_recreated: false,
            copies: VOLUMES.map(|name| (copy_key(name, NODES[0]), copy())).into(),
            pod: Some(pod),
            acknowledged: VOLUMES.map(|name| (name.to_owned(), Vec::new())).into(),
            violation: None,
            was_forced: false,
            may_be_untidy: false,
        })))
    }

    pub(super) fn world(&self) -> MutexGuard<'_, World> {
        self.0.lock()
    }

    async fn read<T>(&self, read: impl FnOnce(&mut World) -> T) -> Result<T> {
        pause().await;
        Ok(read(&mut self.world()))
    }

    /// The request or the response may be lost.
    async fn change(&self, change: impl FnOnce(&mut World) -> anyhow::Result<()>) -> Result<()> {
        pause().await;
        self.deliver("request")?;
        let result = change(&mut self.world());

        pause().await;
        self.deliver("response")?;
        Ok(result?)
    }

    fn deliver(&self, message: &str) -> anyhow::Result<()> {
        ensure!(!self.world().fault(2), "the {message} was lost");
        Ok(())
    }
}

/// What users and nodes do.
impl World {
    fn fault(&mut self, percent: u64) -> bool {
        self.has_faults && self.rng.chance(percent)
    }

    fn unique(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(super) fn node(&self) -> String {
        self.volumes[VOLUMES[0]].node.clone()
    }

    pub(super) fn outstanding_moves(&self) -> Vec<String> {
        let is_outstanding = |object: &VolumeMove| {
            object.status.phase != MovePhase::Finished || has_finalizer(object)
        };
        let moves = self.moves.iter().filter(|(_, object)| is_outstanding(object));
        moves.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn create_move(&mut self, target: &str) {
        let name = format!("move-{}", self.created_moves);
        self.created_moves += 1;

        let mut object = VolumeMove::default();
        object.metadata.namespace = Some("shop".into());
        object.metadata.uid = Some(name.clone());
        object.metadata.name = Some(name);
        object.spec.claim_name = VOLUMES[self.created_moves % 2].to_owned();
        object.spec.target_node = Some(target.to_owned());
        self.store_move(object);
    }

    fn store_move(&mut self, mut object: VolumeMove) {
        let name = object.metadata.name.clone().unwrap();
        if self.moves.get(&name) == Some(&object) {
            return;
        }

        object.metadata.resource_version = Some(self.unique().to_string());
        self.old_moves.extend(self.moves.remove(&name));
        if object.metadata.deletion_timestamp.is_none() || has_finalizer(&object) {
            self.moves.insert(name, object);
        }
    }

    fn edit_a_move(&mut self, edit: impl FnOnce(&mut VolumeMove)) {
        let names = Vec::from_iter(self.moves.keys().cloned());
        let Some(name) = self.rng.pick(&names) else { return };

        let mut object = self.moves[name].clone();
        edit(&mut object);
        *object.metadata.generation.get_or_insert_default() += 1;
        self.store_move(object);
    }

    pub(super) fn cancel(&mut self, mode: CancelMode) {
        self.edit_a_move(|object| object.spec.cancel = object.spec.cancel.or(Some(mode)));
    }

    pub(super) fn delete_move(&mut self) {
        self.edit_a_move(|object| {
            object.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH))
        });
    }

    pub(super) fn remove_finalizer(&mut self) {
        self.may_be_untidy = true;
        self.edit_a_move(|object| {
            object.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
            object.metadata.finalizers = None;
        });
    }

    /// The old volumes are retained, and the pod uses new ones.
    pub(super) fn recreate_claims(&mut self) {
        self.are_claims_recreated = true;
        self.pod = None;
    }

    /// A move cannot overwrite a copy that was left behind, so it stalls until it is cancelled.
    pub(super) fn cancel_hopeless_moves(&mut self) {
        if self.may_be_untidy {
            for mut object in self.moves.clone().into_values() {
                object.spec.cancel.get_or_insert(CancelMode::Safe);
                object.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
                self.store_move(object);
            }
        }
    }

    /// Lets the pod write, and perhaps advances its life cycle.
    pub(super) fn run_pod(&mut self) {
        let Some(mut pod) = self.pod.take() else {
            if !self.are_claims_recreated && self.rng.chance(10) {
                self.schedule_pod();
            }
            return;
        };

        if pod.stage >= PodStage::Running && self.rng.chance(20) {
            self.write(pod.node);
        }
        if (pod.is_terminating && self.rng.chance(2)) || (self.fault(1) && self.fault(20)) {
            return;
        }

        match pod.stage {
            PodStage::Waiting if !pod.is_terminating && self.acquire(pod.node) => {
                pod.stage = PodStage::Running
            }
            // An administrator deletes a pod that names the wrong node.
            PodStage::Waiting if pod.uid.starts_with("pinned") => return,
            PodStage::Running if self.rng.chance(1) => pod.stage = PodStage::Ready,
            _ => {}
        }
        self.pod = Some(pod);
    }

    fn schedule_pod(&mut self) {
        let is_allowed = |node: &&str| {
            self.volumes.values().all(|volume| lock::attract(volume, node) == volume.object)
        };
        let allowed = NODES.into_iter().find(is_allowed);

        let (kind, node) = match allowed {
            _ if self.fault(30) => ("pinned", NODES[self.rng.index(2)]),
            Some(node) => ("scheduled", node),
            None => return,
        };
        let uid = format!("{kind}-{}", self.unique());
        self.pod = Some(Writer { uid, node, stage: PodStage::Waiting, is_terminating: false });
    }

    fn acquire(&mut self, node: &str) -> bool {
        let is_usable = |volume: &Volume| {
            let copy = self.copies.get(&copy_key(volume.name(), node));
            volume.node == node && copy.is_some_and(|copy| copy.state == State::Ready)
        };
        if !self.volumes.values().all(is_usable) {
            return false;
        }

        for name in VOLUMES {
            self.copies.get_mut(&copy_key(name, node)).unwrap().filled_by = None;
        }
        true
    }

    fn write(&mut self, node: &str) {
        let write = self.unique();
        for name in VOLUMES {
            self.copies.get_mut(&copy_key(name, node)).unwrap().writes.push(write);
            if self.volumes[name].node == node {
                self.acknowledged.get_mut(name).unwrap().push(write);
            } else if !self.was_forced {
                self.violation =
                    Some(format!("a write to {name} went to the spare copy on {node}"));
            }
        }
    }

    fn is_in_use(&self, node: &str) -> bool {
        self.pod.as_ref().is_some_and(|pod| pod.node == node && pod.stage >= PodStage::Running)
    }

    pub(super) fn check_safety(&self) -> Outcome {
        for (name, Volume { node, .. }) in &self.volumes {
            let copy = self.copies.get(&copy_key(name, node));
            match copy.filter(|copy| copy.state != State::Filling) {
                None => return Err(format!("{name} has no complete copy on {node}")),
                Some(copy) if copy.writes != self.acknowledged[name] => {
                    return Err(format!("{name} on {node} has lost a write"));
                }
                Some(_) => {}
            }
        }
        self.violation.clone().map_or(Ok(()), Err)
    }

    /// Checks that all moves have finished, and have left one usable copy of each volume.
    pub(super) fn check_tidy(&self) -> Outcome {
        if let Some(name) = self.outstanding_moves().first() {
            return Err(format!("{name} has not finished: {}", self.moves[name].status.activity()));
        }
        if self.volumes.values().any(Volume::is_locked) {
            return Err("a volume is still locked".to_owned());
        }

        let is_running = self.are_claims_recreated || self.is_in_use(&self.node());
        let are_usable = self.copies.values().all(|copy| copy.state == State::Ready);
        if self.may_be_untidy || (is_running && are_usable && self.copies.len() == VOLUMES.len()) {
            return Ok(());
        }
        let states = Vec::from_iter(self.copies.iter().map(|(key, copy)| (key, copy.state)));
        Err(format!("the copies are {states:?}, and the pod is {:?}", self.pod))
    }
}

/// What the API server and the nodes do for a leader.
impl World {
    fn write_move(&mut self, object: &VolumeMove) -> anyhow::Result<()> {
        let current =
            self.moves.get(object.metadata.name.as_ref().unwrap()).context("not found")?;
        ensure!(current.metadata.resource_version == object.metadata.resource_version, "conflict");
        self.store_move(object.clone());
        Ok(())
    }

    fn write_volume(&mut self, object: &PersistentVolume) -> anyhow::Result<()> {
        let mut new = Volume::new(object).unwrap();
        let name = new.name().to_owned();
        let old = self.volumes[&name].clone();
        ensure!(
            old.object.metadata.resource_version == object.metadata.resource_version,
            "conflict"
        );
        if old.object == *object {
            return Ok(());
        }

        let is_forced = |object: &VolumeMove| {
            object.metadata.uid.as_deref() == lock::holder(&old)
                && object.spec.cancel == Some(CancelMode::Force)
                && object.status.phase == MovePhase::Cancelling
        };
        if new.node != old.node && self.moves.values().chain(&self.old_moves).any(is_forced) {
            self.was_forced = true;
            self.may_be_untidy = true;
            let kept = self.copies.get(&copy_key(&name, &new.node)).map(|copy| copy.writes.clone());
            self.acknowledged.insert(name.clone(), kept.unwrap_or_default());
        }

        new.object.metadata.resource_version = Some(self.unique().to_string());
        self.old_volumes.push(old);
        self.volumes.insert(name, new);
        Ok(())
    }

    fn call(&mut self, call: NodeCall, volume: &str, node: &str, uid: &str) -> anyhow::Result<()> {
        let has_ended =
            self.moves.get(uid).is_none_or(|object| object.status.phase >= MovePhase::CleaningUp);
        self.may_be_untidy |= has_ended && matches!(call, NodeCall::Prepare | NodeCall::Seal);

        let key = copy_key(volume, node);
        let own = Some(uid.to_owned());
        let is_in_use = self.is_in_use(node);
        let Some(copy) = self.copies.get_mut(&key) else {
            ensure!(!matches!(call, NodeCall::Finish | NodeCall::Seal), "the data is missing");
            if call == NodeCall::Prepare {
                let copy = NodeCopy {
                    state: State::Filling,
                    filled_by: own,
                    sealed_by: None,
                    writes: Vec::new(),
                };
                self.copies.insert(key, copy);
            }
            return Ok(());
        };

        let is_own_seal = copy.sealed_by == own;
        match (call, copy.state) {
            (NodeCall::Prepare, State::Filling) => copy.filled_by = own,
            (NodeCall::Finish, _) if copy.filled_by == own => copy.state = State::Ready,
            (NodeCall::Seal, State::Sealed) if is_own_seal => {}
            (NodeCall::Seal, State::Ready) if !is_own_seal => {
                copy.state = State::Sealed;
                copy.filled_by = None;
                copy.sealed_by = own;
            }
            (NodeCall::Prepare | NodeCall::Finish | NodeCall::Seal, _) => {
                bail!("the node rejects {call:?}")
            }

            (NodeCall::Unseal, State::Ready) => copy.sealed_by = own,
            (NodeCall::Unseal, State::Sealed) if is_own_seal => copy.state = State::Ready,
            (NodeCall::Discard, state)
                if (state == State::Sealed && is_own_seal) || copy.filled_by == own =>
            {
                ensure!(!is_in_use, "the volume is in use");
                self.copies.remove(&key);
            }
            (NodeCall::Unseal | NodeCall::Discard, _) => {}
        }
        Ok(())
    }

    fn copy(&mut self, volume: &str, source: &str, target: &str) -> anyhow::Result<()> {
        let sent =
            self.copies.get(&copy_key(volume, source)).filter(|copy| copy.state != State::Filling);
        let writes = sent.context("the data is missing")?.writes.clone();
        let received = self.copies.get_mut(&copy_key(volume, target));
        received.filter(|copy| copy.state == State::Filling).context("not prepared")?.writes =
            writes;
        Ok(())
    }

    fn pod_with_uid(&mut self, pod: &Pod) -> Option<&mut Writer> {
        self.pod.as_mut().filter(|writer| pod.metadata.uid.as_ref() == Some(&writer.uid))
    }
}

impl Writer {
    fn to_pod(&self) -> Pod {
        let status = if self.stage == PodStage::Ready { "True" } else { "False" };
        let ready =
            PodCondition { type_: "Ready".into(), status: status.into(), ..Default::default() };
        Pod {
            metadata: ObjectMeta {
                uid: Some(self.uid.clone()),
                deletion_timestamp: self.is_terminating.then_some(Time(Timestamp::UNIX_EPOCH)),
                ..ObjectMeta::default()
            },
            spec: Some(PodSpec { node_name: Some(self.node.to_owned()), ..PodSpec::default() }),
            status: Some(PodStatus { conditions: Some(vec![ready]), ..PodStatus::default() }),
        }
    }
}

#[tonic::async_trait]
impl Backend for Model {
    async fn read_move(&self, key: &Key) -> Result<Option<VolumeMove>> {
        self.read(|world| {
            let is_stale = world.fault(5);
            let versions =
                world.old_moves.iter().filter(|old| old.metadata.name.as_ref() == Some(&key.name));
            let stale = world.rng.pick(&Vec::from_iter(versions)).copied();
            if is_stale { stale } else { world.moves.get(&key.name) }.cloned()
        })
        .await
    }

    async fn list_moves(&self, _: &str) -> Result<Vec<VolumeMove>> {
        self.read(|world| world.moves.values().cloned().collect()).await
    }

    async fn write_move(&self, object: &VolumeMove) -> Result<()> {
        self.change(|world| world.write_move(object)).await
    }

    async fn write_status(&self, object: &VolumeMove) -> Result<(), client::Error> {
        let written = self.change(|world| world.write_move(object)).await;
        written.map_err(|error| client::Error::Transport(error.to_string()))
    }

    async fn read_claim(&self, key: &Key) -> Result<Option<PersistentVolumeClaim>> {
        self.read(|world| {
            let mut claim = PersistentVolumeClaim::default();
            claim.metadata.uid =
                Some(if world.are_claims_recreated { "new".into() } else { key.name.clone() });
            Some(claim)
        })
        .await
    }

    async fn read_volume(&self, name: &str) -> Result<Option<Volume>> {
        self.read(|world| {
            let is_stale = world.fault(5);
            let versions =
                Vec::from_iter(world.old_volumes.iter().filter(|old| old.name() == name));
            match world.rng.pick(&versions) {
                Some(old) if is_stale => Some((*old).clone()),
                _ => world.volumes.get(name).cloned(),
            }
        })
        .await
    }

    async fn write_volume(&self, object: &PersistentVolume) -> Result<()> {
        self.change(|world| world.write_volume(object)).await
    }

    async fn survey(&self, _: &VolumeMove) -> Result<Survey> {
        self.read(|world| {
            if world.are_claims_recreated {
                return Survey::default();
            }
            let volumes = world.volumes.values().cloned().collect();
            Survey { volumes, nodes: NODES.map(fixtures::node).into(), ..Survey::default() }
        })
        .await
    }

    async fn pods(&self, _: &Key) -> Result<Vec<Pod>> {
        self.read(|world| world.pod.iter().map(Writer::to_pod).collect()).await
    }

    async fn evict(&self, pod: &Pod) -> Result<()> {
        self.change(|world| {
            if let Some(writer) = world.pod_with_uid(pod) {
                writer.is_terminating = true;
            }
            Ok(())
        })
        .await
    }

    async fn force_delete(&self, pod: &Pod) -> Result<()> {
        self.change(|world| {
            if world.pod_with_uid(pod).is_some() {
                world.pod = None;
            }
            Ok(())
        })
        .await
    }

    async fn inspect(&self, volume: &LocalVolume, node: &str) -> Result<CopyState> {
        self.read(|world| {
            match world.copies.get(&copy_key(&volume.id, node)).map(|copy| copy.state) {
                _ if world.fault(2) => CopyState::Unknown("the node does not respond".into()),
                None | Some(State::Filling) => CopyState::Missing,
                Some(_) if world.is_in_use(node) => CopyState::InUse,
                Some(_) => CopyState::Idle,
            }
        })
        .await
    }

    async fn call(
        &self,
        call: NodeCall,
        volume: &LocalVolume,
        node: &str,
        operation: &str,
    ) -> Result<()> {
        self.change(|world| world.call(call, &volume.id, node, operation)).await
    }

    async fn copy(
        &self,
        _: CopyPass,
        volume: &LocalVolume,
        source: &str,
        target: &str,
        _: &Arc<AtomicU64>,
    ) -> Result<()> {
        self.change(|world| world.copy(&volume.id, source, target)).await
    }
}
