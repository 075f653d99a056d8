//! What is fuzzed: each function takes bytes from outside and must not panic, and where something can be written back,
//! it must be read as the same again. `cargo fuzz` feeds them from `fuzz_targets`, and the normal tests from seeds that
//! are changed at random (`integration-tests/tests/fuzz.rs`).

use std::sync::LazyLock;

use api::catalog::{Catalog, Resource};
use api::field_selector::FieldSelector;
use apimachinery::codec::{json, protobuf, yaml};
use apimachinery::patch;
use apimachinery::quantity::Quantity;
use apimachinery::schema::{self, Type};
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;
use bytes::Bytes;
use prost::Message;
use wire::etcdserverpb as etcd;

/// The time when objects are shown and written.
const NOW: apimachinery::time::Timestamp = apimachinery::time::Timestamp::UNIX_EPOCH;

/// A target: its name, the function, and inputs to begin with.
pub type Target = (&'static str, fn(&[u8]), &'static [&'static [u8]]);

/// All of them.
pub const TARGETS: &[Target] = &[
    ("request", request, &[
        b"/apis/apps/v1/namespaces/a%2Fb/deployments/web/scale?dryRun=All&fieldManager=a&fieldValidation=Strict\n\
        application/json;as=Table;v=v1;g=meta.k8s.io,*/*;q=0.5\napplication/strategic-merge-patch+json; charset=utf-8\n",
        b"/api/v1/watch/pods?limit=5&continue=eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6MSwic3RhcnQiOiJhIn0&resourceVersion=0\
        &resourceVersionMatch=Exact&labelSelector=a%3Db&timeoutSeconds=1&ports=80,81\napplication/yaml\napplication/json\n\
        {\"preconditions\":{\"uid\":\"a\"},\"gracePeriodSeconds\":0,\"dryRun\":[\"All\"]}",
    ]),
    ("websocket", websocket, &[b"\x82\x83\0\0\0\0\0ab", b"\x82\x96\0\0\0\0\x04{\"Width\":1,\"Height\":2}\x88\x80\0\0\0\0"]),
    ("spdy", spdy, &[
        b"\x80\x03\0\x06\0\0\0\x04\0\0\0\x01\0\0\0\x01\x01\0\0\x01a\x80\x03\0\x07\0\0\0\x08\0\0\0\0\0\0\0\0",
        // Opens stream 1 with the header "streamtype: data", and ends it with two bytes.
        b"\x80\x03\x00\x01\x00\x00\x00%\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00x\xf9\xe3\xc6\xa7\xc2\x02\xa6#Fp:+)JM\xccE*J\x12\x01\x00\x00\x00\xff\xff\x00\x00\x00\x01\x01\x00\x00\x02hi",
    ]),
    // An apostrophe chooses the kind of pods.
    ("apply", apply, &[
        b"'{\"kind\":\"Pod\",\"metadata\":{\"name\":\"a\",\"managedFields\":[{\"manager\":\"b\",\"operation\":\"Update\",\
        \"apiVersion\":\"v1\",\"fieldsType\":\"FieldsV1\",\"fieldsV1\":{\"f:spec\":{\"f:containers\":{\"k:{\\\"name\\\":\\\"c\\\"}\":\
        {\".\":{},\"f:image\":{}}}}}}]},\"spec\":{\"containers\":[{\"name\":\"c\",\"image\":\"i\"}]}}\0\
        {\"metadata\":{\"name\":\"a\"},\"spec\":{\"containers\":[{\"name\":\"c\",\"image\":\"j\",\"ports\":[{\"containerPort\":1}]}]}}",
    ]),
    ("table", table, &[b"'{\"metadata\":{\"name\":\"a\",\"creationTimestamp\":\"2026-11-23T01:02:03Z\"},\"status\":{\"phase\":\"x\"}}"]),
    ("rules", rules, &[
        b"'{\"metadata\":{\"name\":\"a\"},\"spec\":{\"containers\":[{\"name\":\"c\",\"image\":\"i\",\"ports\":[{\"containerPort\":1}]}]}}",
        b"\xe8{\"metadata\":{\"name\":\"a\"},\"spec\":{\"driver\":\"d\",\"pool\":{\"name\":\"p\",\"resourceSliceCount\":1},\"allNodes\":true,\
        \"devices\":[{\"name\":\"a\",\"capacity\":{\"m\":{\"value\":\"1Gi\"}}}]}}",
    ]),
    ("expression", expression, &[
        b"object.a.filter(x, x > 1).map(x, x * 2).size() == 1 && object.?b.orValue('c').matches('^[a-c]+$')",
        b"quantity('1Gi').isGreaterThan(quantity('5')) || url('https://a/b?c=d').getHost() == 'a' ? [1, 2u, 3.0] : {'a': duration('1h')}",
    ]),
    ("definition", definition, &[
        b"{\"metadata\":{\"name\":\"as.b.c\"},\"spec\":{\"group\":\"b.c\",\"scope\":\"Namespaced\",\"names\":{\"kind\":\"A\",\"plural\":\
        \"as\"},\"versions\":[{\"name\":\"v1\",\"served\":true,\"storage\":true,\"schema\":{\"openAPIV3Schema\":{\"type\":\"object\",\
        \"properties\":{\"spec\":{\"type\":\"object\",\"properties\":{\"n\":{\"type\":\"integer\",\"minimum\":1,\"default\":2},\"l\":\
        {\"type\":\"array\",\"x-kubernetes-list-type\":\"set\",\"items\":{\"type\":\"string\",\"pattern\":\"^a+$\"}}}}}}},\
        \"additionalPrinterColumns\":[{\"name\":\"N\",\"type\":\"integer\",\"jsonPath\":\".spec.n\"}]}]}}\0\
        {\"kind\":\"A\",\"metadata\":{\"name\":\"a\"},\"spec\":{\"n\":0,\"l\":[\"a\",\"a\"]}}",
    ]),
    ("label_selector", label_selector, &[b"a=b,c!=d,!e,f in (g,h),i notin (j),k>1", b"x.y/z=,,"]),
    ("field_selector", field_selector, &[b"metadata.name=a,spec.nodeName!=b\\,c"]),
    ("quantity", quantity, &[b"1.5Gi", b"-100m", b"12e6", b"0.000000001", b"9223372036854775807Ei"]),
    ("instant", instant, &[b"2026-11-23T01:02:03.000004Z", b"2026-02-30T25:00:00+99:99"]),
    ("json_path", json_path, &[b"{.spec.containers[*].name}", b".status.conditions[?(@.type==\"Ready\")].status"]),
    ("json_text", json_text, &[br#"{"a":[1,-2.5e300,"\ud83d\ude00\u0000",null,true],"b":{"c":{}}}"#, b"[[[[1e999]]]]"]),
    ("yaml_text", yaml_text, &[b"a: &x [1, 2.5, ~, yes]\nb: *x\nc: |\n  text\n", b"---\n- {a: b}\n...\n"]),
    ("object", object, &[br#"7{"kind":"Pod","metadata":{"name":"a","labels":{"b":"c"}},"spec":{"containers":[{}]}}"#]),
    ("protobuf", protobuf, &[b"k8s\0\n\x09\n\x02v1\x12\x03Pod\x12\x05\n\x03\n\x01a\x1a\0\"\0", b"0\n\x03\n\x01a"]),
    ("json_patch", json_patch, &[b"{\"a\":[1]}\0[{\"op\":\"move\",\"from\":\"/a/0\",\"path\":\"/b~1\"},{\"op\":\"test\"}]"]),
    ("merge_patch", merge_patch, &[b"{\"a\":{\"b\":1}}\0{\"a\":{\"b\":null,\"c\":{}}}"]),
    ("strategic_patch", strategic_patch, &[
        b"{\"spec\":{\"containers\":[{\"name\":\"a\"}]}}\0{\"spec\":{\"containers\":[{\"$patch\":\"delete\",\"name\":\"a\"}],\
        \"$setElementOrder/containers\":[{\"name\":\"b\"}]}}",
    ]),
    ("etcd_request", etcd_request, &[b"\n\x01a\x12\x01b", b"\x12\x08\x12\x06\n\x01a\x12\x01b", b"\n\x01a\x18\x05 \x03"]),
    ("auth_request", auth_request, &[b"\n\x01a\x12\x01b\x1a\x02\x08\x01", b"\n\x01a\x12\x07\x08\x02\x12\x01k\x1a\0"]),
    ("store_op", store_op, &[
        b"\x01\n\x01a\x12\x01b", b"\x03\x12\x08\x12\x06\n\x01a\x12\x01b",
        b"@\x01\n\x01a", b"A\x01\0\0\0\0\0\0\0\x01\0\0\0u\x01\n\x01a",
    ]),
    ("peer_message", peer_message, &[b"\n\x02\x08\x03\n\0", b"\n\x08\x08\x05\x10\x02\x1a\x02\x08\x03\x12\x01x"]),
    ("store_record", store_record, &[b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\x03abc"]),
    ("dns_name", dns_name, &[b"web.default.svc.cluster.local", b"_http._tcp.web.default.svc.cluster.local", b"1-2-3-4.a.pod"]),
];

fn text(data: &[u8]) -> &str {
    std::str::from_utf8(data).unwrap_or_default()
}

/// A type of the schema that the first byte chooses, and the rest.
fn typed(data: &[u8]) -> Option<(&'static Type, &[u8])> {
    let (first, rest) = data.split_first()?;
    let all = schema::all();
    all.get(usize::from(*first) * all.len() / 256).map(|ty| (ty, rest))
}

fn two(data: &[u8]) -> Option<(Value, Value)> {
    let middle = data.iter().position(|byte| *byte == 0)?;
    Some((json::parse(&data[..middle]).ok()?, json::parse(&data[middle + 1..]).ok()?))
}

/// A request's path, query, headers and body, as far as they are options.
pub fn request(data: &[u8]) {
    apiserver::fuzzing::request(data);
}

/// What comes through a WebSocket.
pub fn websocket(data: &[u8]) {
    apiserver::fuzzing::websocket(data);
}

/// What comes through a connection that speaks SPDY.
pub fn spdy(data: &[u8]) {
    apiserver::fuzzing::spdy(data);
}

/// A kind that the first byte chooses, and the rest.
fn of_a_kind(data: &[u8]) -> Option<(&'static Resource, &[u8])> {
    static KINDS: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);
    let (first, rest) = data.split_first()?;
    let all = KINDS.all();
    all.get(usize::from(*first) * all.len() / 256).map(|kind| (&**kind, rest))
}

/// An object with its record of owners, and what is applied to it: applied again, it changes nothing more.
pub fn apply(data: &[u8]) {
    let Some((resource, rest)) = of_a_kind(data) else { return };
    let Some((live, config)) = two(rest) else { return };
    // Only known fields of their types come as far as this.
    let known = |value| Some(apimachinery::codec::conform(value, &resource.schema).ok()?.value);
    let Some((mut live, config)) = known(live).zip(known(config)) else { return };
    let writer = api::managedfields::Writer { manager: "fuzz", subresource: "", now: NOW };
    let applied = |live: &Value, force| {
        api::managedfields::apply(Some(live), &config, resource, writer, force)
    };
    if let Ok(once) = applied(&live, true)
        // Who applied nothing is not remembered, and the next one is the first.
        && !api::managedfields::owned_by(&once, writer.manager).is_empty()
    {
        let again = applied(&once, false).expect("what was applied can be applied");
        assert_eq!(text(&again.to_bytes()), text(&once.to_bytes()), "{}", resource.kind);
    }
    api::managedfields::track_update(Some(&config), &mut live, resource, writer);
}

/// An object of any kind as a row of a table.
pub fn table(data: &[u8]) {
    let Some((resource, rest)) = of_a_kind(data) else { return };
    if let Ok(object) = json::parse(rest) {
        let _row = api::printers::row(resource, &object, NOW, api::printers::Include::Object);
    }
}

/// An object of any kind as its rules see it, when it is new and when it is written again.
pub fn rules(data: &[u8]) {
    let Some((resource, rest)) = of_a_kind(data) else { return };
    let Ok(sent) = json::parse(rest) else { return };
    let Ok(known) = apimachinery::codec::conform(sent, &resource.schema) else { return };
    let mut object = known.value;
    api::defaults::apply(&mut object, resource);
    let _new = api::validation::validate_create(resource, &object);
    let _again = api::validation::validate_update(resource, &object, &object);
    let _status = api::validation::validate_status_update(resource, &object, &object);
    let _told = api::validation::warnings(resource, &object, None);
}

/// An expression in CEL, and its value.
pub fn expression(data: &[u8]) {
    static OBJECT: LazyLock<Value> = LazyLock::new(|| {
        json::parse(br#"{"a":[1,2],"b":"abc","c":{"d":null,"e":1.5}}"#).expect("JSON")
    });
    if let Ok(program) = cel::Program::compile(text(data), &["object"]) {
        let _value = program.run(&[("object", (&*OBJECT).into())]).and_then(|found| found.value());
    }
}

/// A definition of a kind, and an object of that kind.
pub fn definition(data: &[u8]) {
    static ROW: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);
    let Some((mut definition, object)) = two(data) else { return };
    let row = ROW.find("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let row = row.expect("definitions are a kind");
    api::defaults::apply(&mut definition, row);
    let sound = api::validation::validate_create(row, &definition).is_empty();
    for resource in api::apiextensions::resources(&definition) {
        let mut object = object.clone();
        api::defaults::apply(&mut object, &resource);
        let mut errors = apimachinery::error::FieldErrors::new();
        // What was refused is never served.
        if sound {
            api::apiextensions::validate(&resource, &object, None, &mut errors);
        }
        let _row = api::printers::row(&resource, &object, NOW, api::printers::Include::None);
    }
}

/// A label selector, as a query says it.
pub fn label_selector(data: &[u8]) {
    if let Ok(selector) = LabelSelector::parse(text(data)) {
        let written = selector.to_string();
        let again = LabelSelector::parse(&written).map(|s| s.to_string());
        assert_eq!(again.ok(), Some(written));
    }
}

/// A field selector, as a query says it.
pub fn field_selector(data: &[u8]) {
    let _selector = FieldSelector::parse(text(data));
}

/// An amount with its unit.
pub fn quantity(data: &[u8]) {
    if let Ok(quantity) = Quantity::parse(text(data)) {
        let again = |text: &str| Quantity::parse(text).expect("our own quantity");
        let once = again(&quantity.to_string());
        assert_eq!((once.value(), once.milli_value()), (quantity.value(), quantity.milli_value()));
        // As upstream's: `62.5Ki` is `64000`, and only that is `64k`.
        assert_eq!(again(&once.to_string()).to_string(), once.to_string());
        let _sums =
            (quantity.plus(quantity), quantity.minus(quantity), quantity.round_up_to_milli());
    }
}

/// A time.
pub fn instant(data: &[u8]) {
    if let Some(time) = apimachinery::time::parse(text(data)) {
        let written = apimachinery::time::format_micro(time);
        assert_eq!(
            apimachinery::time::parse(&written).map(apimachinery::time::format_micro),
            Some(written)
        );
    }
}

/// The path of a printer column.
pub fn json_path(data: &[u8]) {
    let _path = apimachinery::jsonpath::Path::parse(text(data));
}

/// A body in JSON.
pub fn json_text(data: &[u8]) {
    // The body of a pod is looked through before anybody knows that it is JSON.
    let members: Vec<&[u8]> =
        apimachinery::codec::raw_json::members(data).map(|(_, at)| &data[at]).collect();
    if let Ok(value) = json::parse(data) {
        assert!(value.as_object().is_none() || members.iter().all(|v| json::parse(v).is_ok()));
        let written = value.to_bytes();
        assert_eq!(json::parse_stored(&written).ok().map(|v| v.to_bytes()), Some(written.clone()));
        assert_eq!(json::parse(&written).ok().map(|v| v.to_bytes()), Some(written));
    }
    let _strict = json::parse_strict(data);
}

/// A body in YAML.
pub fn yaml_text(data: &[u8]) {
    if let Ok(decoded) = yaml::parse(data) {
        let written = yaml::encode(&decoded.value);
        let again = yaml::parse(&written).expect("our own YAML");
        assert_eq!(again.value.to_bytes(), decoded.value.to_bytes(), "{}", text(&written));
    }
}

/// A body in JSON of a type, and what it becomes in protobuf.
pub fn object(data: &[u8]) {
    let Some((ty, body)) = typed(data) else { return };
    if let Ok(decoded) = json::decode(body, ty) {
        same_in_protobuf(&protobuf::message(&decoded.value, ty), ty);
    }
}

/// A body in protobuf, in its envelope or without.
pub fn protobuf(data: &[u8]) {
    let _envelope = protobuf::open(data);
    let Some((ty, raw)) = typed(data) else { return };
    if let Ok(value) = protobuf::decode(raw, ty) {
        same_in_protobuf(&protobuf::message(&value, ty), ty);
    }
}

fn same_in_protobuf(written: &[u8], ty: &Type) {
    let again = protobuf::decode(written, ty).expect("our own protobuf");
    assert_eq!(protobuf::message(&again, ty), written, "{}", ty.name);
}

/// A JSON patch on an object, both in one input with a NUL between.
pub fn json_patch(data: &[u8]) {
    if let Some((target, patch)) = two(data) {
        let _patched = patch::json::apply(target, &patch);
    }
}

/// A merge patch on an object: applied again, it changes nothing more.
pub fn merge_patch(data: &[u8]) {
    if let Some((mut target, patch)) = two(data) {
        patch::merge::apply(&mut target, patch.clone());
        let once = target.to_bytes();
        patch::merge::apply(&mut target, patch);
        assert_eq!(target.to_bytes(), once);
    }
}

/// A strategic merge patch on a pod.
pub fn strategic_patch(data: &[u8]) {
    let pod = schema::all().iter().find(|ty| ty.short_name() == "Pod").expect("there are pods");
    if let Some((target, patch)) = two(data) {
        let _patched = patch::strategic::apply(target, &patch, pod);
    }
}

/// What clients of the store send.
pub fn etcd_request(data: &[u8]) {
    fn same<M: Message + Default + PartialEq + std::fmt::Debug>(data: &[u8], check: impl Fn(&M)) {
        if let Ok(request) = M::decode(data) {
            check(&request);
            assert_eq!(M::decode(request.encode_to_vec().as_slice()).as_ref(), Ok(&request));
        }
    }
    same::<etcd::RangeRequest>(data, |request| {
        let _checked = store::mvcc::validate::range(request);
    });
    same::<etcd::PutRequest>(data, |request| {
        let _checked = store::mvcc::validate::put(request);
    });
    same::<etcd::DeleteRangeRequest>(data, |request| {
        let _checked = store::mvcc::validate::delete(request);
    });
    same::<etcd::TxnRequest>(data, |request| {
        let _checked = store::mvcc::validate::txn(request);
        let _read_only = store::mvcc::validate::read_only(request);
    });
    same::<etcd::WatchRequest>(data, |_| {});
}

fn comes_back<M: Message + Default + PartialEq + std::fmt::Debug>(data: &[u8]) {
    if let Ok(message) = M::decode(data) {
        assert_eq!(M::decode(message.encode_to_vec().as_slice()).as_ref(), Ok(&message));
    }
}

/// What etcd's clients say of users and roles.
pub fn auth_request(data: &[u8]) {
    comes_back::<etcd::AuthenticateRequest>(data);
    comes_back::<etcd::AuthUserAddRequest>(data);
    comes_back::<etcd::AuthUserGetRequest>(data);
    comes_back::<etcd::AuthUserChangePasswordRequest>(data);
    comes_back::<etcd::AuthUserGrantRoleRequest>(data);
    comes_back::<etcd::AuthUserRevokeRoleRequest>(data);
    comes_back::<etcd::AuthRoleGrantPermissionRequest>(data);
    comes_back::<etcd::AuthRoleRevokePermissionRequest>(data);
    comes_back::<store::auth::Auth>(data);
}

/// An entry of the store's log, with who proposed it.
pub fn store_op(data: &[u8]) {
    use store::mvcc::Op;
    if let Ok((by, op)) = Op::decode_by(Bytes::copy_from_slice(data)) {
        let written = op.encode_by(&by);
        let (again_by, again) = Op::decode_by(written.clone().into()).expect("our own entry");
        assert_eq!(again.encode_by(&again_by), written);
    }
}

/// What members of a store say to each other.
pub fn peer_message(data: &[u8]) {
    comes_back::<wire::store::Batch>(data);
    comes_back::<wire::store::Chunk>(data);
    comes_back::<store::membership::Members>(data);
    comes_back::<store::membership::Change>(data);
}

/// What the store reads back from its disk.
pub fn store_record(data: &[u8]) {
    let _revision = store::mvcc::record::decode_revision(data);
    if let Some(event) = store::mvcc::record::decode(Bytes::copy_from_slice(data)) {
        let mut written = Vec::new();
        store::mvcc::record::encode(&event, &mut written);
        let mut again = Vec::new();
        let read = store::mvcc::record::decode(written.clone().into()).expect("our own record");
        store::mvcc::record::encode(&read, &mut again);
        assert_eq!(again, written);
    }
}

/// A name that DNS is asked for.
pub fn dns_name(data: &[u8]) {
    use dns::zone::{Query, Wanted, Zone, answer};
    let mut zone = Zone::new("cluster.local");
    zone.set_namespace("default", true);
    let name = text(data).to_ascii_lowercase();
    for wanted in [Wanted::A, Wanted::Aaaa, Wanted::Srv] {
        let _answer = answer(&zone, &Query { name: &name, wanted, turn: data.len() });
    }
}
