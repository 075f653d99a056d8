//! Revokes the grants of `ironclad access` in the state of a backup, which cannot know which of them
//! were revoked after it was taken.
//!
//! A token names the UID of its ServiceAccount, so deleting that is final. Each `AccessGrant` stays, and
//! shows what to grant again.

use bytes::Bytes;
use serde_json::Value;
use storage_format::codec::decode_stored_object;
use store::offline::StoreState;

/// Holds the ServiceAccounts of the grants.
pub(super) const NAMESPACE: &str = "ironclad-access";
const ACCOUNTS_PREFIX: &[u8] = b"/registry/serviceaccounts/ironclad-access/";
const MANAGER_LABEL: &str = "app.kubernetes.io/managed-by";
const MANAGER: &str = "ironclad-access";

/// Deletes the ServiceAccounts of all grants, and returns their names.
pub(super) fn revoke_all(state: &mut StoreState) -> anyhow::Result<Vec<String>> {
    let names = Vec::from_iter(state.entries().filter_map(|(key, value)| grant_name(key, value)));
    for name in &names {
        state.write([ACCOUNTS_PREFIX, name.as_bytes()].concat().into(), None)?;
    }
    Ok(names)
}

/// An encrypted ServiceAccount in the grants' namespace counts as a grant.
fn grant_name(key: &[u8], value: &[u8]) -> Option<String> {
    let name = String::from_utf8_lossy(key.strip_prefix(ACCOUNTS_PREFIX)?);

    let stored = decode_stored_object(key, &Bytes::copy_from_slice(value)).ok().flatten();
    let account = stored.and_then(|stored| serde_json::from_slice::<Value>(&stored.json).ok());
    let is_grant = account.map_or(name != "default", |account| {
        account["metadata"]["labels"][MANAGER_LABEL] == MANAGER
    });
    is_grant.then(|| name.into_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn restore_revokes_each_account_that_may_be_a_grant() {
        let account = |manager: &str| {
            let metadata = json!({"name": "any", "labels": {MANAGER_LABEL: manager}});
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}).to_string()
        };

        for (path, value, expected) in [
            ("ironclad-access/ann", account(MANAGER), Some("ann")),
            ("ironclad-access/ann", "k8s:enc:kms:v2:x".to_owned(), Some("ann")),
            ("ironclad-access/bot", account("Helm"), None),
            ("ironclad-access-2/ann", account(MANAGER), None),
        ] {
            let key = format!("/registry/serviceaccounts/{path}");
            assert_eq!(grant_name(key.as_bytes(), value.as_bytes()).as_deref(), expected, "{path}");
        }
    }
}
