//! Simple auth tokens and their expiry. The caller supplies the time.
//!
//! Tokens are not persisted. After a restart, etcd clients re-authenticate automatically when their
//! token is rejected.

use std::collections::BTreeMap;
use std::time::Duration;

/// The valid tokens known to this member.
#[derive(Debug)]
pub struct TokenStore {
    ttl: Duration,
    by_token: BTreeMap<String, TokenEntry>,
}

#[derive(Debug)]
struct TokenEntry {
    user: String,
    expires_at: Duration,
}

impl TokenStore {
    /// Creates an empty store whose tokens expire `ttl` after their last use.
    #[must_use]
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, by_token: BTreeMap::new() }
    }

    /// Adds a token and removes expired ones.
    pub fn insert(&mut self, token: String, user: String, now: Duration) {
        self.by_token.retain(|_, entry| entry.expires_at > now);
        self.by_token.insert(token, TokenEntry { user, expires_at: now + self.ttl });
    }

    /// Returns the user of a valid token and extends its lifetime.
    pub fn authenticate(&mut self, token: &str, now: Duration) -> Option<String> {
        let entry = self.by_token.get_mut(token).filter(|entry| entry.expires_at > now)?;
        entry.expires_at = now + self.ttl;
        Some(entry.user.clone())
    }

    /// Invalidates all tokens of a user.
    pub fn invalidate_user(&mut self, user: &str) {
        self.by_token.retain(|_, entry| entry.user != user);
    }

    /// Invalidates all tokens.
    pub fn invalidate_all(&mut self) {
        self.by_token.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_extended_by_use_and_invalidated_with_user() {
        let at = Duration::from_secs;
        let mut tokens = TokenStore::new(at(10));
        tokens.insert("a.1".into(), "ann".into(), at(0));
        tokens.insert("b.2".into(), "bob".into(), at(0));
        assert_eq!(tokens.authenticate("a.1", at(9)).as_deref(), Some("ann"));
        assert_eq!(tokens.authenticate("a.1", at(18)).as_deref(), Some("ann"));
        assert_eq!(tokens.authenticate("b.2", at(10)), None);
        assert_eq!(tokens.authenticate("c.3", at(10)), None);
        tokens.invalidate_user("ann");
        assert_eq!(tokens.authenticate("a.1", at(18)), None);
        tokens.insert("d.4".into(), "bob".into(), at(20));
        assert_eq!(tokens.by_token.len(), 1);
    }
}
