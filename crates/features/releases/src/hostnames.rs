//! Finds the host names of a release for which it would get no request.

use client::Client;
use compose::Manifest;
use kinds::HostnameClaim;

use crate::error::{Error, Result};
use crate::preflight::Changes;
use crate::project::found;

/// Fails if the changes add a host name that another namespace has and does not share. `client` must
/// be allowed to read claims, which tenants are not.
pub(crate) async fn check(client: &Client, namespace: &str, changes: &Changes) -> Result<()> {
    for change in &changes.objects {
        let served = Vec::from_iter(change.before.iter().flat_map(hostnames));
        for host in hostnames(&change.after).filter(|host| !served.contains(host)) {
            let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
            let names = std::iter::once(host).chain(wildcard.as_deref());

            let mut claims = Vec::new();
            for name in Vec::from_iter(names.filter_map(HostnameClaim::name_for)) {
                claims.extend(found(client.get::<HostnameClaim>("", &name).await)?);
            }
            if let Some(claim) = excluding(&claims, namespace) {
                let claim = claim.metadata.name.clone().unwrap_or_default();
                return Err(Error::HostnameTaken { host: host.to_owned(), claim });
            }
        }
    }
    Ok(())
}

fn hostnames(manifest: &Manifest) -> impl Iterator<Item = &str> {
    let spec = if let Manifest::Ingress(ingress) = manifest { ingress.spec.as_ref() } else { None };
    let rules = spec.into_iter().flat_map(|spec| spec.rules.iter().flatten());
    rules.filter_map(|rule| rule.host.as_deref())
}

/// Returns the claim that keeps `namespace` out. `claims` are those of a name and then of its wildcard.
fn excluding<'a>(claims: &'a [HostnameClaim], namespace: &str) -> Option<&'a HostnameClaim> {
    let closest = claims.first()?;
    let owner = &closest.spec.namespace;
    let owned = claims.iter().filter(|claim| claim.spec.namespace == *owner);
    let mut users = owned.flat_map(|claim| &claim.spec.shared_with).chain([owner]);
    (!users.any(|user| user == namespace || user == "*")).then_some(closest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_of_a_name_can_share_it() {
        let claim = |owner: &str, shares: &[&str]| {
            let mut claim = HostnameClaim::default();
            claim.spec.namespace = owner.to_owned();
            claim.spec.shared_with = shares.iter().map(|&name| name.to_owned()).collect();
            claim
        };
        for (claims, is_excluded) in [
            (vec![], false),
            (vec![claim("blog", &[]), claim("shop", &[])], false),
            (vec![claim("shop", &[])], true),
            (vec![claim("shop", &["blog"])], false),
            (vec![claim("shop", &[]), claim("shop", &["*"])], false),
            (vec![claim("shop", &[]), claim("wiki", &["*"])], true),
        ] {
            assert_eq!(excluding(&claims, "blog").is_some(), is_excluded, "{claims:?}");
        }
    }
}
