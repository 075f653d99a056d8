//! Tells how much a stopped member may have missed. It cannot know what the others did after its last
//! write, and that may have been to revoke a credential.

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use storage_format::codec::decode_stored_object;
use store::offline::StoreState;

/// The time that it takes to stop all hosts and begin a recovery. The administrator knows what was
/// revoked meanwhile.
const MAX_LAG: SignedDuration = SignedDuration::from_mins(10);

/// Leaders renew these every few seconds.
const LEASES: &[u8] = b"/registry/leases/kube-system/";

/// How far the state of a member goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lag {
    /// It is the only member.
    None,
    /// It has the changes up to this time, a few minutes ago.
    Short(Timestamp),
    /// Its last change is older, or has no known time.
    Long,
}

impl Lag {
    /// Judges the `state` of a member that has other members.
    pub(super) fn of_member(state: &StoreState, now: Timestamp) -> Self {
        let leases = state.entries().filter(|(key, _)| key.starts_with(LEASES));
        let renewals = leases.filter_map(|(key, value)| {
            let stored = decode_stored_object(key, &value.to_vec().into()).ok()??;
            let lease: Value = serde_json::from_slice(&stored.json).ok()?;
            lease["spec"]["renewTime"].as_str()?.parse().ok()
        });
        Self::since(renewals.max(), now)
    }

    fn since(last_write: Option<Timestamp>, now: Timestamp) -> Self {
        match last_write {
            Some(time) if now.duration_since(time).abs() <= MAX_LAG => Self::Short(time),
            _ => Self::Long,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_short_only_after_a_recent_write() {
        let now: Timestamp = "2027-01-05T12:00:00Z".parse().unwrap();
        let before = |minutes| now - SignedDuration::from_mins(minutes);

        assert_eq!(Lag::since(Some(before(2)), now), Lag::Short(before(2)));
        for last_write in [Some(before(11)), Some(before(-60)), None] {
            assert_eq!(Lag::since(last_write, now), Lag::Long, "{last_write:?}");
        }
    }
}
