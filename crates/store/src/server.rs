//! The running member as services see it: they ask it to replicate, to read and to catch up.
//!
//! The threads behind it are in [`crate::threads`].

pub mod bootstrap;
pub mod join;
pub mod pipeline;
pub mod recovery;
pub(crate) mod startup;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::Duration;

use daemon::{Clock, Disk as _, SystemDisk};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{oneshot, watch};
use wire::etcdserverpb::alarm_request::AlarmAction;
use wire::etcdserverpb::{
    AlarmType, CompactionRequest, LeaseRevokeRequest, RangeRequest, RangeResponse, ResponseHeader,
    TxnRequest, TxnResponse,
};

use crate::api::Sink;
use crate::apply::Applied;
use crate::auth::By;
use crate::auth::tokens::Tokens;
use crate::compactor::{Compactor, Keep};
use crate::lessor::Lessor;
use crate::membership::{Change, Members};
use crate::metrics::Figures;
use crate::mvcc::{Archive as _, Changes, Error, Found, Mvcc, Op, Reply, Revision, validate};
use crate::raft::replica::{Input, Refusal};
use crate::storage::backend::State;
use crate::watch::Hub;

/// Requests and messages that may wait for the log thread.
pub const ASKS_MAX: usize = 16 << 10;
/// How often leases are looked at.
const LEASE_CHECK: Duration = Duration::from_millis(250);

/// Who waits for a reply.
pub type Answer = oneshot::Sender<Result<Reply, Refusal>>;
/// Who waits until a read sees all that was acknowledged before.
pub type Turn = oneshot::Sender<Result<(), Refusal>>;

/// What the log thread is asked to do.
#[derive(Debug)]
pub enum Ask {
    /// Replicate operations, each by itself.
    Propose(Vec<(Vec<u8>, Answer)>),
    /// Replicate what the leader of a term has decided, if this member still leads in it.
    Lead(u64, Vec<u8>, Answer),
    /// Replicate a change of members; only the leader does.
    Change(Change, Answer),
    /// Let a read have its turn.
    Read(Turn),
    /// What peers and snapshots bring.
    Tell(Input),
    /// End.
    Stop,
}

/// Who this member is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster.
    pub cluster: u64,
    /// The member.
    pub member: u64,
}

/// Why a piece of history cannot be given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missed {
    /// It is before this compaction.
    Compacted(i64),
    /// The disk does not give it.
    Lost(Error),
}

/// The member as services see it.
pub struct Engine {
    /// The applied state.
    pub applied: RwLock<Applied>,
    /// Old values.
    pub state: Arc<State>,
    /// Watchers.
    pub hub: Mutex<Hub<Arc<Sink>>>,
    /// Deadlines of leases.
    pub lessor: Mutex<Lessor>,
    /// Sessions of users.
    pub tokens: Mutex<Tokens>,
    /// Whether callers are checked.
    pub auth_enabled: AtomicBool,
    /// Time.
    pub clock: Clock,
    /// Who we are.
    pub identity: Identity,
    /// Bytes that keys and values may take.
    pub quota_bytes: u64,
    /// Free space below which nothing may grow any more: the log, a snapshot of what is there and
    /// the state's own tidying must still fit.
    pub disk_reserve_bytes: u64,
    /// Entries after which a snapshot is made.
    pub snapshot_entries: u64,
    /// Where snapshots go.
    pub snapshot_dir: PathBuf,
    /// To the log thread.
    pub asks: SyncSender<Ask>,
    /// The members, for those who follow their changes.
    pub members: watch::Sender<Members>,
    /// Whether there are no other members, so that everything acknowledged is applied here.
    pub alone: AtomicBool,
    /// The current term.
    pub term: AtomicU64,
    /// The last committed entry.
    pub committed: AtomicU64,
    /// Who leads.
    pub leader: AtomicU64,
    /// The last term in which this member led and gave all leases their full life.
    pub leases_term: AtomicU64,
    /// Held while the archive is filled anew: what it says meanwhile is not all.
    pub refill: RwLock<()>,
    /// Somebody waits to fill it: whoever reads it at the pace of a client must stop.
    pub replacing: watch::Sender<bool>,
    /// Up to which revision the archive has everything.
    pub archived: AtomicI64,
    /// Bytes logged since the last snapshot.
    pub logged_bytes: AtomicU64,
    /// The disk was full when it was last looked at.
    pub disk_full: AtomicBool,
    /// What is counted for the metrics.
    pub figures: Figures,
}

impl Engine {
    /// Replicates an operation of a caller and returns what it did.
    ///
    /// # Errors
    /// When the state refuses it, the caller may not do it, or this member cannot replicate.
    pub async fn propose(&self, by: &By, op: &Op) -> Result<Reply, Refusal> {
        self.propose_all(by, vec![Ok(op)]).await.pop().unwrap_or(Err(Refusal::Stopped))
    }

    /// The same for several, which reach the log together; one result for each. What comes refused stays so.
    pub async fn propose_all(
        &self,
        by: &By,
        ops: Vec<Result<&Op, Refusal>>,
    ) -> Vec<Result<Reply, Refusal>> {
        let mut proposals = Vec::with_capacity(ops.len());
        let offer = |op: Result<&Op, Refusal>| {
            let data = op?.encode_by(by);
            if data.len() > validate::REQUEST_BYTES_MAX {
                return Err(Error::RequestTooLarge.into());
            }
            let (answer, reply) = oneshot::channel();
            proposals.push((data, answer));
            Ok((reply, self.figures.waits()))
        };
        let offered: Vec<Result<_, Refusal>> = ops.into_iter().map(offer).collect();
        let unanswered = self.ask(Ask::Propose(proposals)).err().unwrap_or(Refusal::Stopped);
        let mut all = Vec::with_capacity(offered.len());
        // The last one first: it is answered last, so that this task is woken once.
        for offered in offered.into_iter().rev() {
            let done = match offered {
                Ok((reply, _waits)) => reply.await.unwrap_or(Err(unanswered)),
                Err(refusal) => Err(refusal),
            };
            if matches!(&done, Err(refusal) if !refusal.is_answer()) {
                self.figures.failed.inc();
            }
            all.push(done);
        }
        all.reverse();
        all
    }

    /// Replicates a change of members, if this member leads.
    ///
    /// # Errors
    /// When the members cannot change so, or this member cannot replicate.
    pub async fn change(&self, change: Change) -> Result<(), Refusal> {
        let (answer, reply) = oneshot::channel();
        self.ask(Ask::Change(change, answer))?;
        reply.await.unwrap_or(Err(Refusal::Stopped)).map(drop)
    }

    /// Waits until the applied state has all that was acknowledged to anybody before.
    ///
    /// # Errors
    /// When no leader confirms it in time.
    pub async fn turn(&self) -> Result<(), Refusal> {
        if self.alone.load(Ordering::Acquire) {
            // What is acknowledged was applied here before.
            return Ok(());
        }
        let (turn, come) = oneshot::channel();
        self.ask(Ask::Read(turn))?;
        come.await.unwrap_or(Err(Refusal::Stopped))
    }

    /// Asks the log thread, unless too many wait for it.
    ///
    /// # Errors
    /// When they do, or it has ended.
    pub fn ask(&self, ask: Ask) -> Result<(), Refusal> {
        self.asks.try_send(ask).map_err(|error| match error {
            TrySendError::Full(_) => Refusal::TooMany,
            TrySendError::Disconnected(_) => Refusal::Stopped,
        })
    }

    /// Replicates an operation that makes the state larger, if there is room.
    ///
    /// # Errors
    /// As [`Engine::room`] and [`Engine::propose`].
    pub async fn propose_growth(&self, by: &By, op: &Op) -> Result<Reply, Refusal> {
        self.room().await?;
        self.propose(by, op).await
    }

    /// Whether the quota and the disk let the state grow. When they no longer do, this member raises its alarm, and when they do
    /// again it takes it back: in a cluster of one process nobody else could.
    ///
    /// # Errors
    /// When they do not, or the alarm cannot be replicated.
    pub async fn room(&self) -> Result<(), Refusal> {
        let own = self.identity.member;
        let (bytes, mine, others) = {
            let applied = self.applied.read();
            let short = applied.mvcc.alarms().filter(|(_, kind)| *kind == AlarmType::Nospace);
            let (mine, others): (Vec<_>, Vec<_>) = short.partition(|(member, _)| *member == own);
            (applied.mvcc.bytes() as u64, !mine.is_empty(), !others.is_empty())
        };
        // A little more room than raised the alarm, or it would come and go.
        let quota = if mine { self.quota_bytes / 10 * 9 } else { self.quota_bytes };
        let full = bytes > quota || (if mine { self.look_at_disk() } else { self.disk_is_full() });
        if full != mine {
            self.note_space(own, full).await?;
        }
        if full || others {
            return Err(Error::NoSpace.into());
        }
        Ok(())
    }

    /// Raises the alarm that a member has no space, or takes it back.
    ///
    /// # Errors
    /// As [`Engine::propose`].
    pub async fn note_space(&self, member_id: u64, full: bool) -> Result<(), Refusal> {
        let action = if full { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let (action, alarm) = (action.into(), AlarmType::Nospace.into());
        let alarm = wire::etcdserverpb::AlarmRequest { action, member_id, alarm };
        self.propose(&By::Store, &Op::Alarm(alarm)).await.map(drop)
    }

    /// Whether nothing may grow for want of space. Looks again only if there was none.
    fn disk_is_full(&self) -> bool {
        self.disk_full.load(Ordering::Relaxed) && self.look_at_disk()
    }

    /// Looks how much space is left, and whether that is too little.
    pub fn look_at_disk(&self) -> bool {
        let was = self.disk_full.load(Ordering::Relaxed);
        let least = self.disk_reserve_bytes;
        let least = if was { least.saturating_add(least / 4) } else { least };
        let full = match SystemDisk.free_bytes(&self.snapshot_dir) {
            Ok(free) => free < least,
            Err(error) => {
                tracing::warn!(%error, "cannot tell how much space is left");
                false
            }
        };
        if self.disk_full.swap(full, Ordering::Relaxed) != full {
            tracing::warn!(full, "the disk is full, or is no longer");
        }
        full
    }

    /// Answers a range request from the applied state.
    ///
    /// # Errors
    /// When the revision is compacted or in the future, or the caller may not read it.
    pub fn range(&self, by: &By, request: &RangeRequest) -> Result<RangeResponse, Refusal> {
        self.range_page(by, request, usize::MAX)
    }

    /// Like [`Engine::range`], but ends a response in key order after about `bytes_max` and sets `more`.
    ///
    /// # Errors
    /// As [`Engine::range`].
    pub fn range_page(
        &self,
        by: &By,
        request: &RangeRequest,
        bytes_max: usize,
    ) -> Result<RangeResponse, Refusal> {
        let (found, header) = self.find(by, request, bytes_max)?;
        let mut response = if found.is_whole() {
            found.finish(&())?
        } else {
            // The disk is read while others write; what is found from here on stays readable for us.
            let (_whole, _held) = (self.refill.read(), self.state.hold());
            match self.find(by, request, bytes_max)?.0.finish(&*self.state) {
                Err(_) if self.state.is_closed() => return Err(Refusal::Stopped),
                finished => finished?,
            }
        };
        response.header = Some(header);
        Ok(response)
    }

    fn find(
        &self,
        by: &By,
        request: &RangeRequest,
        bytes_max: usize,
    ) -> Result<(Found, ResponseHeader), Refusal> {
        let applied = self.applied.read();
        applied.auth.read(by, &request.key, &request.range_end)?;
        Ok((applied.mvcc.find(request, bytes_max)?, applied.mvcc.header()))
    }

    /// Answers a transaction that only reads.
    ///
    /// # Errors
    /// As its ranges.
    pub fn read(&self, by: &By, request: &TxnRequest) -> Result<TxnResponse, Refusal> {
        let applied = self.applied.read();
        applied.auth.read_txn(by, request)?;
        Ok(applied.mvcc.read(&*self.state, request)?)
    }

    /// Says who answers, beside the revision that is there.
    pub fn sign(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |h| h.revision);
        *header = Some(self.header(revision));
    }

    /// A header at a revision.
    #[must_use]
    pub fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.identity.cluster,
            member_id: self.identity.member,
            revision,
            raft_term: self.term.load(Ordering::Relaxed),
        }
    }

    /// A header at the current revision.
    #[must_use]
    pub fn header_now(&self) -> ResponseHeader {
        let revision = self.applied.read().mvcc.revision();
        self.header(revision)
    }

    /// Changes from a revision on, whole revisions, about `bytes_max` of them, and the first
    /// revision after what was looked at; with the pairs before if asked.
    ///
    /// # Errors
    /// What was compacted, or that the disk does not give it.
    pub fn history(
        &self,
        from: i64,
        bytes_max: usize,
        prev: bool,
    ) -> Result<(Vec<Changes>, i64), Missed> {
        let to = {
            let applied = self.applied.read();
            let mvcc = &applied.mvcc;
            if from < mvcc.compacted() {
                return Err(Missed::Compacted(mvcc.compacted()));
            }
            if let Some(mut changes) = mvcc.recent(from, bytes_max) {
                if prev {
                    fill_prev(mvcc, &self.state, &mut changes);
                }
                let next = changes.last().map_or(from, |last| last.main + 1);
                return Ok((changes, next));
            }
            mvcc.recent_from().map_or(mvcc.revision(), |first| first - 1)
        };
        let _whole = self.refill.read();
        let found = self.state.changes(from, to, bytes_max);
        let applied = self.applied.read();
        if from < applied.mvcc.compacted() {
            return Err(Missed::Compacted(applied.mvcc.compacted()));
        }
        let mut found = found.inspect_err(|_| self.state.report_damage()).map_err(Missed::Lost)?;
        if prev {
            fill_prev(&applied.mvcc, &self.state, &mut found);
        }
        // Memory lets go only of what is archived, so where nothing is found nothing ever was.
        let next = found.last().map_or(to, |last| last.main) + 1;
        Ok((found, next))
    }

    /// The same changes with all pairs that they replaced.
    pub fn with_prev(&self, changes: &[Changes]) -> Vec<Changes> {
        let mut changes = changes.to_vec();
        fill_prev(&self.applied.read().mvcc, &self.state, &mut changes);
        changes
    }

    /// Whether this member's deadlines of leases count: it leads, and has given all of them their full life since.
    #[must_use]
    pub fn keeps_leases(&self) -> bool {
        self.leader.load(Ordering::Relaxed) == self.identity.member
            && self.leases_term.load(Ordering::Acquire) == self.term.load(Ordering::Relaxed)
    }

    /// Compacts history by itself, as long as this member leads.
    pub async fn compact_by_itself(&self, keep: Keep) {
        let mut compactor = Compactor::new(keep, self.clock.monotonic());
        let Some(period) = compactor.period() else { return };
        loop {
            tokio::time::sleep(period).await;
            let (revision, compacted) = {
                let applied = self.applied.read();
                (applied.mvcc.revision(), applied.mvcc.compacted())
            };
            let due = compactor.due(self.clock.monotonic(), revision);
            let leads = self.leader.load(Ordering::Relaxed) == self.identity.member;
            let Some(revision) = due.filter(|due| leads && *due > compacted) else { continue };
            let op = Op::Compact(CompactionRequest { revision, physical: false });
            match self.propose(&By::Store, &op).await {
                Ok(_) => tracing::info!(revision, "compacted"),
                Err(error) => tracing::debug!(revision, %error, "cannot compact yet"),
            }
        }
    }

    /// Ends leases whose time has come, as long as this member leads.
    pub async fn expire_leases(&self) {
        loop {
            tokio::time::sleep(LEASE_CHECK).await;
            // Whoever led before, and leads again, has given all leases their life once more.
            let term = self.leases_term.load(Ordering::Acquire);
            if !self.keeps_leases() {
                continue;
            }
            let expired = self.lessor.lock().expired(self.clock.monotonic());
            for id in expired {
                let (answer, reply) = oneshot::channel();
                let op = Op::Revoke(LeaseRevokeRequest { id });
                let asked = self.ask(Ask::Lead(term, op.encode_by(&By::Store), answer));
                let ended = match asked {
                    Ok(()) => reply.await.unwrap_or(Err(Refusal::Stopped)),
                    Err(refusal) => Err(refusal),
                };
                match ended {
                    Ok(_) | Err(Refusal::State(_)) => {}
                    Err(error) => {
                        tracing::debug!(id, %error, "cannot end a lease yet");
                        self.lessor.lock().retry(id);
                    }
                }
            }
        }
    }
}

/// Adds the pairs that were replaced where they are missing and not compacted.
fn fill_prev(mvcc: &Mvcc, state: &State, all: &mut [Changes]) {
    for changes in all.iter_mut().filter(|changes| changes.lack_prev()) {
        let main = changes.main;
        let events = changes.events.iter().enumerate().map(|(sub, event)| {
            let at = Revision { main, sub: u32::try_from(sub).unwrap_or(u32::MAX) };
            let read = || event.kv.as_ref().and_then(|kv| mvcc.before(state, &kv.key, at));
            let prev_kv = event.prev_kv.clone().or_else(read);
            wire::mvccpb::Event { prev_kv, ..event.clone() }
        });
        changes.events = events.collect();
    }
}
