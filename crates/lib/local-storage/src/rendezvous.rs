//! Lets the captures of several nodes show one moment: none resumes its pods before all have paused.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;
use wire::apiserver::CaptureStage;

/// How far one capture is, and how far the volume controller lets it go.
#[derive(Debug)]
pub struct Rendezvous {
    reached: watch::Sender<CaptureStage>,
    allowed: Mutex<CaptureStage>,
}

impl Rendezvous {
    fn new(allowed: CaptureStage) -> Self {
        Self { reached: watch::Sender::new(CaptureStage::Started), allowed: Mutex::new(allowed) }
    }

    /// Returns that of a capture which waits for no other.
    #[must_use]
    pub fn alone() -> Self {
        Self::new(CaptureStage::Released)
    }

    /// Lets the capture go on to `stage`.
    pub fn allow(&self, stage: CaptureStage) {
        let mut allowed = self.allowed.lock();
        *allowed = stage.max(*allowed);
    }

    /// Waits until the capture has reached `stage`.
    pub async fn wait_for(&self, stage: CaptureStage) {
        let mut reached = self.reached.subscribe();
        let _never_closed = reached.wait_for(|reached| *reached >= stage).await.is_ok();
    }

    pub(crate) fn allows(&self, stage: CaptureStage) -> bool {
        *self.allowed.lock() >= stage
    }

    pub(crate) fn reach(&self, stage: CaptureStage) {
        self.reached.send_modify(|reached| *reached = stage.max(*reached));
    }
}

/// The rendezvous of a node, by their names. Each lasts while a call holds it.
#[derive(Debug, Default)]
pub struct Meetings(Mutex<HashMap<String, Weak<Rendezvous>>>);

impl Meetings {
    /// Returns the rendezvous of this name, whichever side asks first. No name means none.
    pub fn join(&self, name: &str) -> Arc<Rendezvous> {
        if name.is_empty() {
            return Arc::new(Rendezvous::alone());
        }

        let mut all = self.0.lock();
        all.retain(|_, rendezvous| rendezvous.strong_count() > 0);
        all.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let new = Arc::new(Rendezvous::new(CaptureStage::Prepared));
            all.insert(name.to_owned(), Arc::downgrade(&new));
            new
        })
    }
}
