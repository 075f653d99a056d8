//! The environment, working directory and user of an exec, as in `docker exec`. The OCI runtime
//! derives `HOME` from the user, unless the environment sets it.

use collect_btree::CollectBTree as _;
use k8s_openapi::api::core::v1::Pod;
use tonic::Status;
use wire::apiserver::exec_input::Start;

use super::NodeService;
use super::container_root::ContainerProcess;
use crate::pod::{RuntimeContainer, find_container};
use crate::runtime::containerd::exec::{ExecOverrides, ExecUser};

/// The largest user or group ID that Kubernetes and runc accept.
const MAX_ID: u32 = i32::MAX.cast_unsigned();

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum UnknownName {
    #[error("the container's /etc/passwd has no user {0:?}")]
    User(String),
    #[error("the container's /etc/group has no group {0:?}")]
    Group(String),
}

/// A line of /etc/passwd or /etc/group.
struct Account<'a> {
    name: &'a str,
    id: u32,
    /// A user's group ID, or a group's members.
    membership: &'a str,
}

fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id <= MAX_ID)
}

fn accounts(file: &str) -> impl Iterator<Item = Account<'_>> {
    file.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let mut fields = line.trim().split(':');
        let name = fields.next()?;
        let id = parse_id(fields.nth(1)?)?;
        Some(Account { name, id, membership: fields.next().unwrap_or_default() })
    })
}

/// Resolves `USER[:GROUP]`. Without a group, the user gets all of its groups.
fn resolve_user(text: &str, passwd: &str, groups: &str) -> Result<ExecUser, UnknownName> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let account = match parse_id(user) {
        Some(id) => accounts(passwd).find(|account| account.id == id),
        None => accounts(passwd).find(|account| account.name == user),
    };
    let uid = account.as_ref().map(|account| account.id).or(parse_id(user));
    let uid = uid.ok_or_else(|| UnknownName::User(user.to_owned()))?;

    if !group.is_empty() {
        let named = accounts(groups).find(|account| account.name == group);
        let gid = parse_id(group).or(named.map(|account| account.id));
        let gid = gid.ok_or_else(|| UnknownName::Group(group.to_owned()))?;
        return Ok(ExecUser { uid, gid, additional_gids: [gid].into() });
    }

    let Some(account) = account else {
        return Ok(ExecUser { uid, gid: 0, additional_gids: [0].into() });
    };
    let gid = parse_id(account.membership).unwrap_or(0);
    let memberships = accounts(groups)
        .filter(|group| group.membership.split(',').any(|member| member == account.name))
        .map(|group| group.id);
    Ok(ExecUser { uid, gid, additional_gids: memberships.chain([gid]).collect_set() })
}

impl NodeService {
    /// Validates and resolves what an exec changes about the container's process.
    pub(super) async fn exec_overrides(
        &self,
        start: &Start,
        container: &RuntimeContainer,
    ) -> Result<ExecOverrides, Status> {
        let mut overrides = ExecOverrides::default();

        for variable in &start.environment {
            let pair = variable.split_once('=').filter(|(name, _)| !name.is_empty());
            let (name, value) =
                pair.ok_or_else(|| Status::invalid_argument("a variable must be NAME=VALUE"))?;
            overrides.environment.insert(name.to_owned(), value.to_owned());
        }

        if start.working_dir.starts_with('/') {
            overrides.working_dir = Some(start.working_dir.clone());
        } else if !start.working_dir.is_empty() {
            return Err(Status::invalid_argument("the working directory must be absolute"));
        }

        if !start.user.is_empty() {
            overrides.user = Some(self.exec_user(start, container).await?);
        }

        if overrides != ExecOverrides::default() && !self.runtime.is_containerd() {
            return Err(Status::failed_precondition(
                "an exec with its own variables or working directory needs containerd",
            ));
        }
        Ok(overrides)
    }

    async fn exec_user(
        &self,
        start: &Start,
        container: &RuntimeContainer,
    ) -> Result<ExecUser, Status> {
        let missing = || Status::not_found("the pod no longer exists on this node");
        let pod = self.cache.get::<Pod>(&start.namespace, &start.pod);
        let pod = pod.filter(|pod| crate::pod::uid(pod) == start.uid).ok_or_else(missing)?;
        let (_, spec) = find_container(&pod, &container.name).ok_or_else(missing)?;

        let process = ContainerProcess::find(&self.runtime, &container.id).await?;
        let name = start.user.clone();
        let resolving = self.access_files(&start.namespace, move || {
            let root = process.root()?;
            Ok(resolve_user(&name, &root.read_text("/etc/passwd")?, &root.read_text("/etc/group")?))
        });
        let mut user =
            resolving.await?.map_err(|error| Status::invalid_argument(error.to_string()))?;

        let pod_security = pod.spec.as_ref().and_then(|spec| spec.security_context.clone());
        let pod_security = pod_security.unwrap_or_default();
        let non_root = spec.security_context.as_ref().and_then(|security| security.run_as_non_root);
        if user.uid == 0 && non_root.or(pod_security.run_as_non_root) == Some(true) {
            return Err(Status::failed_precondition(
                "the container has runAsNonRoot, so the command cannot run as root",
            ));
        }

        if pod_security.supplemental_groups_policy.as_deref() == Some("Strict") {
            user.additional_gids = [user.gid].into();
        }
        let groups = pod_security.supplemental_groups.into_iter().flatten();
        let groups = groups.chain(pod_security.fs_group);
        user.additional_gids.extend(groups.filter_map(|gid| u32::try_from(gid).ok()));
        Ok(user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_user_is_resolved_as_by_docker() {
        let passwd = "root:x:0:0::/root:/bin/sh\napp:x:70:71::/app:/bin/sh\n";
        let groups = "app:x:71:\nssl:x:9:other,app\n";
        let user = |uid, gid, additional: &[u32]| {
            Ok(ExecUser { uid, gid, additional_gids: additional.iter().copied().collect() })
        };

        for (text, expected) in [
            ("app", user(70, 71, &[9, 71])),
            ("70", user(70, 71, &[9, 71])),
            ("app:ssl", user(70, 9, &[9])),
            ("5", user(5, 0, &[0])),
            ("5:6", user(5, 6, &[6])),
            ("4294967295", Err(UnknownName::User("4294967295".into()))),
            ("app:absent", Err(UnknownName::Group("absent".into()))),
        ] {
            assert_eq!(resolve_user(text, passwd, groups), expected, "{text}");
        }
    }
}
