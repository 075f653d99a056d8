//! Tests that the auth store follows etcd's rules for users and roles.

use super::*;
use wire::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
};

fn apply_op(auth: &mut AuthStore, op: AuthOp) -> Result<TokenEffect, AuthError> {
    auth.apply(&AuthChange { op: Some(op) })
}

fn add_user(auth: &mut AuthStore, name: &str, roles: &[&str]) {
    let request = AuthUserAddRequest { name: name.into(), ..AuthUserAddRequest::default() };
    apply_op(auth, AuthOp::UserAdd(request)).unwrap();

    for role in roles {
        let request = AuthUserGrantRoleRequest { user: name.into(), role: (*role).into() };
        apply_op(auth, AuthOp::UserGrant(request)).unwrap();
    }
}

fn add_role(auth: &mut AuthStore, name: &str, permissions: &[(Type, &'static str, &'static str)]) {
    let request = AuthRoleAddRequest { name: name.into() };
    apply_op(auth, AuthOp::RoleAdd(request)).unwrap();

    for (kind, key, range_end) in permissions {
        let perm = Permission {
            perm_type: (*kind).into(),
            key: (*key).into(),
            range_end: (*range_end).into(),
        };

        let request = AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(perm) };
        apply_op(auth, AuthOp::RoleGrant(request)).unwrap();
    }
}

/// Builds a store in which `ann` can read and write `a` to `c` through two roles, read from `x`
/// onwards, and write `k`.
fn sample_store() -> AuthStore {
    let mut auth = AuthStore::default();
    add_role(&mut auth, "left", &[(Type::Readwrite, "a", "b"), (Type::Write, "k", "")]);
    add_role(&mut auth, "right", &[(Type::Readwrite, "b", "c"), (Type::Read, "x", "\0")]);
    add_user(&mut auth, "ann", &["left", "right"]);
    add_user(&mut auth, "root", &[ROOT]);
    apply_op(&mut auth, AuthOp::Enable(AuthEnableRequest {})).unwrap();

    auth
}

fn as_user(auth: &AuthStore, user: &str) -> Proposer {
    Proposer::Client(AuthInfo { user: user.into(), revision: auth.revision() })
}

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), ..PutRequest::default() }
}

#[test]
fn permissions_are_merged_across_roles() {
    let auth = sample_store();
    let ann = as_user(&auth, "ann");
    // Columns: key, range end, whether `ann` may read the range.
    for (key, range_end, allowed) in [
        ("a", "", true),
        ("a", "b", true),
        ("a", "c", true),
        ("b5", "c", true),
        ("a", "c1", false),
        ("0", "b", false),
        ("c", "", false),
        ("k", "", false),
        ("k", "l", false),
        ("x", "\0", true),
        ("y", "z", true),
        ("a", "\0", false),
    ] {
        let read = auth.authorize_read(&ann, &key.into(), &range_end.into());
        assert_eq!(read.is_ok(), allowed, "{key:?} to {range_end:?}: {read:?}");
    }

    assert_eq!(auth.authorize_read(&as_user(&auth, "root"), &"a".into(), &"\0".into()), Ok(()));
    assert_eq!(
        auth.authorize_read(&Proposer::anonymous(), &"a".into(), &"".into()),
        Err(AuthError::UserEmpty)
    );

    assert_eq!(
        auth.authorize_read(&as_user(&auth, "bob"), &"a".into(), &"".into()),
        Err(AuthError::Denied)
    );
}

#[test]
fn prev_kv_and_leased_keys_require_permission() {
    let auth = sample_store();
    let ann = as_user(&auth, "ann");
    let mut leases = Leases::default();
    leases.grant(7, 10).unwrap();
    leases.attach(&"secret".into(), 0, 7);

    let authorize = |op: Op| auth.authorize(&ann, &op, &leases);
    assert_eq!(authorize(Op::Put(put("k"))), Ok(()));

    let with_prev_kv = PutRequest { prev_kv: true, ..put("k") };
    assert_eq!(authorize(Op::Put(with_prev_kv.clone())), Err(AuthError::Denied));

    let leased = PutRequest { lease: 7, ..put("k") };
    assert_eq!(authorize(Op::Put(leased.clone())), Err(AuthError::Denied));

    // A forbidden put is rejected even in the failure branch of a nested transaction.
    for forbidden in [with_prev_kv, leased, put("z")] {
        let op = |request| RequestOp { request: Some(request) };
        let inner =
            TxnRequest { failure: vec![op(Request::RequestPut(forbidden))], ..Default::default() };
        let outer =
            TxnRequest { success: vec![op(Request::RequestTxn(inner))], ..Default::default() };
        assert_eq!(authorize(Op::Txn(outer)), Err(AuthError::Denied));
    }

    let revoke = wire::etcdserverpb::LeaseRevokeRequest { id: 7 };
    assert_eq!(authorize(Op::Revoke(revoke)), Err(AuthError::Denied));
    assert_eq!(auth.authorize(&Proposer::Store, &Op::Revoke(revoke), &leases), Ok(()));
    assert_eq!(authorize(Op::Compact(Default::default())), Err(AuthError::Denied));
}

#[test]
fn stale_auth_revision_is_rejected() {
    let mut auth = sample_store();
    let ann = as_user(&auth, "ann");
    add_user(&mut auth, "bob", &[]);

    let op = Op::Put(put("a"));
    assert_eq!(auth.authorize(&ann, &op, &Leases::default()), Err(AuthError::OldRevision));

    let session = Session { user: "ann".into(), secret: "s".into(), revision: 1 };
    assert_eq!(
        apply_op(&mut auth, AuthOp::Authenticate(session.clone())),
        Err(AuthError::OldRevision)
    );

    let session = Session { revision: auth.revision(), ..session };
    let issued = TokenEffect::Issue("ann".into(), "s".into());
    assert_eq!(apply_op(&mut auth, AuthOp::Authenticate(session)), Ok(issued));

    assert_eq!(
        apply_op(&mut auth, AuthOp::Disable(AuthDisableRequest {})),
        Ok(TokenEffect::InvalidateAll)
    );

    assert_eq!(auth.authorize(&Proposer::anonymous(), &op, &Leases::default()), Ok(()));
}

#[test]
fn auth_protects_root_while_enabled() {
    let mut auth = AuthStore::default();
    let enable = AuthOp::Enable(AuthEnableRequest {});
    assert_eq!(apply_op(&mut auth, enable.clone()), Err(AuthError::NoRootUser));
    add_user(&mut auth, "root", &[]);
    assert_eq!(apply_op(&mut auth, enable), Err(AuthError::NoRootRole));

    let mut auth = sample_store();
    let before = auth.revision();
    let name = ROOT.to_owned();
    let role = ROOT.to_owned();

    for op in [
        AuthOp::UserDelete(AuthUserDeleteRequest { name: name.clone() }),
        AuthOp::UserRevoke(AuthUserRevokeRoleRequest { name, role: role.clone() }),
        AuthOp::RoleDelete(AuthRoleDeleteRequest { role }),
    ] {
        assert_eq!(apply_op(&mut auth, op), Err(AuthError::InvalidManagement));
    }

    assert_eq!(auth.revision(), before);
    let delete_role = AuthRoleDeleteRequest { role: "left".into() };
    apply_op(&mut auth, AuthOp::RoleDelete(delete_role)).unwrap();
    assert_eq!(auth.users["ann"].roles, ["right"]);
    assert_eq!(auth.revision(), before + 1);
    assert_eq!(AuthStore::decode(auth.encode_to_vec().as_slice()), Ok(auth));
}
