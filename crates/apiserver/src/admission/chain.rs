//! Who may change what is written beside the built-in plugins: first policies, then webhooks, each in the order of their names.
//!
//! Some want to look again at what others changed after them. As upstream does it, there is one more round for those.

use std::collections::BTreeSet;

use apimachinery::error::ApiError;
use apimachinery::value::Value;

use super::Review;
use super::policy::{self, Bound};
use super::webhook::{self, Hook};

enum Link {
    Policy(Bound),
    Webhook(Hook),
}

impl Link {
    fn id(&self) -> String {
        match self {
            Self::Policy(bound) => bound.name.clone(),
            Self::Webhook(hook) => hook.id(),
        }
    }

    fn looks_again(&self) -> bool {
        match self {
            Self::Policy(bound) => bound.policy["spec"]["reinvocationPolicy"].text() == "IfNeeded",
            Self::Webhook(hook) => hook.looks_again(),
        }
    }
}

/// What the first round leaves for the second.
#[derive(Default)]
pub(super) struct Chain {
    /// Who looked, wants to look again, and saw everything so far.
    content: BTreeSet<String>,
    /// Who has to look again.
    due: BTreeSet<String>,
    /// The object as it was after the first round; `None` where nobody changed it.
    left: Option<Value>,
}

impl Chain {
    /// Asks everyone once. Whether the object changed, so that the built-in plugins have to see it again, and then
    /// [`Self::again`].
    ///
    /// # Errors
    /// The first refusal.
    pub(super) async fn run(&mut self, review: &mut Review<'_>) -> Result<bool, ApiError> {
        for link in links(review).await? {
            Box::pin(self.ask(review, &link)).await?;
        }
        Ok(self.left.is_some())
    }

    /// Asks those who want to look again at what changed after them.
    ///
    /// # Errors
    /// The first refusal.
    pub(super) async fn again(mut self, review: &mut Review<'_>) -> Result<(), ApiError> {
        if self.left.as_ref() != Some(review.object) {
            self.due.append(&mut self.content);
        }
        if self.due.is_empty() {
            return Ok(());
        }
        for link in links(review).await? {
            if self.due.contains(&link.id()) {
                Box::pin(self.ask(review, &link)).await?;
            }
        }
        Ok(())
    }

    async fn ask(&mut self, review: &mut Review<'_>, link: &Link) -> Result<(), ApiError> {
        let changed = match link {
            Link::Policy(bound) => policy::mutate(review, bound).await?,
            Link::Webhook(hook) => webhook::mutate(review, hook).await?,
        };
        if changed {
            self.due.append(&mut self.content);
            self.left = Some(review.object.clone());
        }
        if link.looks_again() {
            self.content.insert(link.id());
        }
        Ok(())
    }
}

async fn links(review: &Review<'_>) -> Result<Vec<Link>, ApiError> {
    let policies = match review.deletes() {
        true => Vec::new(),
        false => policy::bound(review, "mutating").await?,
    };
    let webhooks = webhook::hooks(review, "mutating").into_iter().map(Link::Webhook);
    Ok(policies.into_iter().map(Link::Policy).chain(webhooks).collect())
}
