//! Fuzz targets for every parser of untrusted input.
//!
//! A target must not panic, and whatever it can encode again must survive a round trip.
//! `cargo fuzz` runs the targets through `fuzz_targets`. The normal tests run them on mutated seeds
//! (`integration-tests/tests/fuzz.rs`).

use std::sync::LazyLock;

use api::catalog::Catalog;
use api::field_selector::FieldSelector;
use api::resource::Resource;
use apimachinery::codec::{json, protobuf, yaml};
use apimachinery::patch;
use apimachinery::quantity::Quantity;
use apimachinery::schema::{self, Type};
use apimachinery::selector::LabelSelector;
use apimachinery::value::Value;
use bytes::Bytes;
use cel::schema::DeclType;
use prost::Message;
use wire::etcdserverpb as etcd;

/// The fixed current time for printers and managed fields.
const NOW: apimachinery::time::Timestamp = apimachinery::time::Timestamp::UNIX_EPOCH;

/// A target's name, its function, and its seed inputs.
pub type Target = (&'static str, fn(&[u8]), &'static [&'static [u8]]);

/// All fuzz targets.
pub const TARGETS: &[Target] = &[
    ("request", request, &[
        b"/apis/apps/v1/namespaces/a%2Fb/deployments/web/scale?dryRun=All&fieldManager=a&fieldValidation=Strict\n\
        application/json;as=Table;v=v1;g=meta.k8s.io,*/*;q=0.5\napplication/strategic-merge-patch+json; charset=utf-8\n",
        b"/api/v1/watch/pods?limit=5&continue=eyJ2IjoibWV0YS5rOHMuaW8vdjEiLCJydiI6MSwic3RhcnQiOiJhIn0&resourceVersion=0\
        &resourceVersionMatch=Exact&labelSelector=a%3Db&timeoutSeconds=1&ports=80,81\napplication/yaml\napplication/json\n\
        {\"preconditions\":{\"uid\":\"a\"},\"gracePeriodSeconds\":0,\"dryRun\":[\"All\"]}",
    ]),
    ("websocket", websocket, &[b"\x82\x83\0\0\0\0\0ab", b"\x82\x96\0\0\0\0\x04{\"Width\":1,\"Height\":2}\x88\x80\0\0\0\0"]),
    ("encryption", encryption, &[
        b"{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [{resources: ['*.*'], providers: [\
        aescbc: {keys: [{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}, aesgcm: {keys: [{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}, \
        identity: {}]}]}\0k8s:enc:aescbc:v1:a:0123456789abcdef0123456789abcdef",
        b"{apiVersion: v1, kind: EncryptionConfig, resources: [{resources: [secrets], providers: [\
        kms: {apiVersion: v2, name: a, endpoint: 'unix:///@a', timeout: 1s}]}]}\0\x0a\x01a\x12\x011\x1a\x01b\x28\x01",
    ]),
    ("spdy", spdy, &[
        b"\x80\x03\0\x06\0\0\0\x04\0\0\0\x01\0\0\0\x01\x01\0\0\x01a\x80\x03\0\x07\0\0\0\x08\0\0\0\0\0\0\0\0",
        // Opens stream 1 with the header "streamtype: data", and ends it with two bytes.
        b"\x80\x03\x00\x01\x00\x00\x00%\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00x\xf9\xe3\xc6\xa7\xc2\x02\xa6#Fp:+)JM\xccE*J\x12\x01\x00\x00\x00\xff\xff\x00\x00\x00\x01\x01\x00\x00\x02hi",
    ]),
    ("authentication_config", authentication_config, &[
        b"apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\nanonymous: {enabled: true, conditions: [{path: /livez}]}\n\
        jwt:\n- issuer: {url: 'https://a', audiences: [b]}\n  claimValidationRules: [{expression: claims.exp > 1}]\n  claimMappings:\n    \
        username: {claim: email, prefix: ''}\n    groups: {expression: \"claims.a__dot__b.split(',')\"}\n    \
        extra: [{key: a.io/b, valueExpression: claims.aud}]\n  userValidationRules: [{expression: user.uid == ''}]\n\0\
        {\"keys\":[{\"kty\":\"RSA\",\"n\":\"AAAA\",\"e\":\"AQAB\"},{\"kty\":\"EC\",\"crv\":\"P-256\",\"x\":\"AA\",\"y\":\"AA\"}]}\0\
        {\"iss\":\"https://a\",\"aud\":[\"b\"],\"exp\":2,\"email\":\"c\",\"a.b\":\"d,e\"}",
    ]),
    ("admission_config", admission_config, &[
        b"apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins:\n- {name: PodNodeSelector, path: a}\n\
        - name: PodSecurity\n  configuration:\n    apiVersion: pod-security.admission.config.k8s.io/v1\n    kind: PodSecurityConfiguration\n    \
        defaults: {enforce: baseline, warn-version: v1.30}\n    exemptions: {namespaces: [a], usernames: [b], runtimeClasses: [c]}\n\
        - name: EventRateLimit\n  configuration:\n    apiVersion: eventratelimit.admission.k8s.io/v1alpha1\n    kind: Configuration\n    \
        limits: [{type: User, qps: 1, burst: 2, cacheSize: 3}]\n\0\
        podNodeSelectorPluginConfig: {clusterDefaultNodeSelector: 'a=b,c=d', e: f=g}\n",
    ]),
    ("authorization_config", authorization_config, &[
        b"apiVersion: apiserver.config.k8s.io/v1\nkind: AuthorizationConfiguration\nauthorizers:\n- {type: RBAC, name: rbac}\n\
        - type: Webhook\n  name: a\n  webhook:\n    timeout: 3s\n    authorizedTTL: 1h5m\n    subjectAccessReviewVersion: v1\n    \
        matchConditionSubjectAccessReviewVersion: v1\n    failurePolicy: Deny\n    connectionInfo: {type: KubeConfigFile, kubeConfigFile: /a}\n    \
        matchConditions: [{expression: has(request.resourceAttributes)}]\n",
    ]),
    ("audit_policy", audit_policy, &[include_bytes!("../../deploy/audit-policy.yaml")]),
    ("grpc_outline", grpc_outline, &[
        b"List\n\x0a\x0f\x0a\x0a\x12\x02v1\x1a\x04pods\x12\x01a",
        b"CreateMany\n\x0a\x11\x0a\x0f\x0a\x0a\x12\x02v1\x1a\x04pods\x12\x01a\x0a\0",
    ]),
    // A leading apostrophe selects the Pod resource.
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
        b"(self.a + [3]).sortBy(x, -x).transformMap(i, v, '%s %.2f'.format([self.b.split(''), self.c.?e.orValue(0.0)]))",
    ]),
    ("definition", definition, &[
        b"{\"metadata\":{\"name\":\"as.b.c\"},\"spec\":{\"group\":\"b.c\",\"scope\":\"Namespaced\",\"names\":{\"kind\":\"A\",\"plural\":\
        \"as\"},\"versions\":[{\"name\":\"v1\",\"served\":true,\"storage\":true,\"schema\":{\"openAPIV3Schema\":{\"type\":\"object\",\
        \"properties\":{\"spec\":{\"type\":\"object\",\"properties\":{\"n\":{\"type\":\"integer\",\"minimum\":1,\"default\":2},\"l\":\
        {\"type\":\"array\",\"x-kubernetes-list-type\":\"set\",\"items\":{\"type\":\"string\",\"pattern\":\"^a+$\",\
        \"x-kubernetes-validations\":[{\"rule\":\"self.size() > 1\",\"messageExpression\":\"self + '!'\"}]}}}}}}},\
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
    ("ingress_path", ingress_path, &[b"//a/./b/../%61dmin/%2e%2E/", b"/a%2Fb;c=d/e\\f/caf%c3%a9%25"]),
    ("ingress_annotations", ingress_annotations, &[
        b"rewrite-target=/a/$1${2}\nauth-url=https://sso.ns.svc:8443/a?b=$request_uri\nauth-signin=$scheme://$host/\nproxy-body-size=8m",
        b"limit-rps=4294967295\nlimit-whitelist=10.0.0.0/8, ::1\ncanary=true\ncanary-weight=7\nproxy-read-timeout=18446744073709551615s",
        b"auth-type=basic\nauth-secret=ns/a\nauth-realm=a b\naffinity=cookie\nsession-cookie-max-age=1\nenable-cors=on\ncors-allow-origin=https://*.a",
    ]),
    ("htpasswd", htpasswd, &[b"# a\na:$apr1$eaLL3v4e$3lwQC8z951hOPYOKdUC7f/\nb:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=:c\nc:$2b$04$4TifVB1H2KrG4P2YJWDquuNwrxzNVfpa1ukh5AUc01ln9wh4.4lmm"]),
    ("proxy_header", proxy_header, &[b"PROXY TCP6 2001:db8::7 ::1 9 80\r\n", b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0f\xc0\0\x02\x07\n\0\0\x01\0\t\0P\x04\0\0"]),
];

fn text(data: &[u8]) -> &str {
    std::str::from_utf8(data).unwrap_or_default()
}

/// Selects a schema type with the first byte, and returns it with the remaining input.
fn choose_type(data: &[u8]) -> Option<(&'static Type, &[u8])> {
    let (first, rest) = data.split_first()?;
    let all = schema::builtin_types();
    all.get(usize::from(*first) * all.len() / 256).map(|ty| (ty, rest))
}

fn parse_json_pair(data: &[u8]) -> Option<(Value, Value)> {
    let middle = data.iter().position(|byte| *byte == 0)?;
    Some((json::parse(&data[..middle]).ok()?, json::parse(&data[middle + 1..]).ok()?))
}

/// Fuzzes the parsing of a REST request's path, query, headers and options.
pub fn request(data: &[u8]) {
    apiserver::fuzzing::request(data);
}

/// Fuzzes WebSocket frames.
pub fn websocket(data: &[u8]) {
    apiserver::fuzzing::websocket(data);
}

/// Fuzzes SPDY frames.
pub fn spdy(data: &[u8]) {
    apiserver::fuzzing::spdy(data);
}

/// Parses an AuthenticationConfiguration, a JSON Web Key Set and a token.
pub fn authentication_config(data: &[u8]) {
    apiserver::fuzzing::authentication_config(data);
}

/// Parses an AdmissionConfiguration and a file that it names.
pub fn admission_config(data: &[u8]) {
    apiserver::fuzzing::admission_config(data);
}

/// Parses an AuthorizationConfiguration.
pub fn authorization_config(data: &[u8]) {
    apiserver::fuzzing::authorization_config(data);
}

/// Parses an audit `Policy`.
pub fn audit_policy(data: &[u8]) {
    apiserver::fuzzing::audit_policy(data);
}

/// Finds the resources that a gRPC call names, as API Priority and Fairness does.
pub fn grpc_outline(data: &[u8]) {
    apiserver::fuzzing::grpc_outline(data);
}

/// Parses an `EncryptionConfiguration` and decrypts a stored value.
pub fn encryption(data: &[u8]) {
    apiserver::fuzzing::encryption(data);
}

/// Selects a resource with the first byte, and returns it with the remaining input.
fn choose_resource(data: &[u8]) -> Option<(&'static Resource, &[u8])> {
    static KINDS: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);
    let (first, rest) = data.split_first()?;
    let all = KINDS.all();
    all.get(usize::from(*first) * all.len() / 256).map(|kind| (&**kind, rest))
}

/// Fuzzes server-side apply, and checks that it is idempotent.
pub fn apply(data: &[u8]) {
    let Some((resource, rest)) = choose_resource(data) else { return };
    let Some((live, config)) = parse_json_pair(rest) else { return };

    // The API server prunes and type-checks objects before it applies them.
    let known = |value| Some(apimachinery::codec::normalize(value, &resource.schema).ok()?.value);
    let Some((mut live, config)) = known(live).zip(known(config)) else { return };
    let writer = api::managedfields::FieldManager { manager: "fuzz", subresource: None, now: NOW };
    let converter = api::managedfields::Converter::new(resource);
    let applied = |live: &Value, force| {
        api::managedfields::apply(Some(live), &config, &converter, writer, force)
    };

    if let Ok(once) = applied(&live, true)
        // A manager that owns no fields is not recorded, so its next apply is a first apply.
        && !api::managedfields::owned_by(&once, writer.manager).is_empty()
    {
        let again = applied(&once, false).expect("what was applied can be applied");
        assert_eq!(text(&again.to_bytes()), text(&once.to_bytes()), "{}", resource.kind);
    }

    api::managedfields::track_update(Some(&config), &mut live, &converter, writer);
}

/// Fuzzes the table printers.
pub fn table(data: &[u8]) {
    let Some((resource, rest)) = choose_resource(data) else { return };
    if let Ok(object) = json::parse(rest) {
        let _row = api::printers::table_cells(resource, &object, NOW);
    }
}

/// Fuzzes defaulting and validation of built-in kinds.
pub fn rules(data: &[u8]) {
    let Some((resource, rest)) = choose_resource(data) else { return };
    let Ok(sent) = json::parse(rest) else { return };
    let Ok(known) = apimachinery::codec::normalize(sent, &resource.schema) else { return };
    let mut object = known.value;
    api::defaults::apply_defaults(&mut object, resource);

    let _new = api::validation::validate_create(resource, &object);
    let _again = api::validation::validate_update(resource, &object, &object);
    let _status = api::validation::validate_status_update(resource, &object, &object);
    let _warnings = api::validation::collect_warnings(resource, &object, None);
}

/// Fuzzes the CEL compiler and evaluator.
pub fn expression(data: &[u8]) {
    static OBJECT: LazyLock<Value> = LazyLock::new(|| {
        json::parse(br#"{"a":[1,2],"b":"abc","c":{"d":null,"e":1.5}}"#).expect("JSON")
    });

    static DECLARATION: LazyLock<DeclType> = LazyLock::new(|| {
        let schema = apimachinery::json!({"type": "object", "properties": {
            "a": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "integer"}},
            "b": {"type": "string", "maxLength": 9},
            "c": {"type": "object", "additionalProperties": {"type": "number"}},
        }});
        DeclType::from_schema("selfType", &schema).expect("a typed schema")
    });

    // `object` is dynamically typed, and `self` is the same value with a schema.
    let env = cel::Env::default()
        .with_bind_macro()
        .with_patch_types()
        .with_variable("object", cel::Type::Dyn)
        .with_variable("self", DECLARATION.cel_type());

    if let Ok(checked) = env.check(text(data)) {
        checked.estimate_cost(cel::SizeLimits::ValidationRule(&DECLARATION));
    }

    // This also evaluates expressions that have type errors.
    if let Ok(program) = env.compile_stored(text(data)) {
        let variables = [("object", (&*OBJECT).into()), ("self", DECLARATION.to_value(&OBJECT))];
        let _value = program.evaluate(&variables).result.and_then(|value| value.to_json());
    }
}

/// Fuzzes a CRD together with one of its custom resources.
pub fn definition(data: &[u8]) {
    static CATALOG: LazyLock<Catalog> = LazyLock::new(Catalog::builtin);
    let Some((mut definition, object)) = parse_json_pair(data) else { return };
    let row = CATALOG.find("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let row = row.expect("definitions are a kind");
    api::defaults::apply_defaults(&mut definition, row);

    let is_valid = api::validation::validate_create(row, &definition).is_empty();
    for resource in api::apiextensions::served_resources(&definition) {
        let mut object = object.clone();
        api::defaults::apply_defaults(&mut object, &resource);

        let mut errors = apimachinery::error::FieldErrors::new();

        // An invalid CRD is never served.
        if is_valid {
            api::validation::custom_resource::validate_custom_resource(
                &resource,
                &object,
                None,
                &mut errors,
            );
        }

        let _row = api::printers::table_cells(&resource, &object, NOW);
    }
}

/// Fuzzes the label selector parser.
pub fn label_selector(data: &[u8]) {
    if let Ok(selector) = LabelSelector::parse(text(data)) {
        let written = selector.to_string();
        let again = LabelSelector::parse(&written).map(|s| s.to_string());
        assert_eq!(again.ok(), Some(written));
    }
}

/// Fuzzes the field selector parser.
pub fn field_selector(data: &[u8]) {
    let _selector = FieldSelector::parse(text(data));
}

/// Fuzzes quantity parsing, formatting and arithmetic.
pub fn quantity(data: &[u8]) {
    if let Ok(quantity) = Quantity::parse(text(data)) {
        let again = |text: &str| Quantity::parse(text).expect("our own quantity");
        let once = again(&quantity.to_string());
        assert_eq!((once.value(), once.milli_value()), (quantity.value(), quantity.milli_value()));

        // As upstream, `62.5Ki` formats as `64000`, and only the next round trip gives `64k`.
        assert_eq!(again(&once.to_string()).to_string(), once.to_string());
        let _sums =
            (quantity.plus(quantity), quantity.minus(quantity), quantity.round_up_to_milli());
    }
}

/// Fuzzes the timestamp parser.
pub fn instant(data: &[u8]) {
    if let Some(time) = apimachinery::time::parse(text(data)) {
        let written = apimachinery::time::format_micro(time);
        assert_eq!(
            apimachinery::time::parse(&written).map(apimachinery::time::format_micro),
            Some(written)
        );
    }
}

/// Fuzzes the JSONPath parser for printer columns.
pub fn json_path(data: &[u8]) {
    let _path = apimachinery::jsonpath::JsonPath::parse(text(data));
}

/// Fuzzes the JSON parser.
pub fn json_text(data: &[u8]) {
    // The raw scanner must also tolerate invalid JSON.
    let members: Vec<&[u8]> =
        apimachinery::raw_json::members(data).map(|(_, at)| &data[at]).collect();
    if let Ok(value) = json::parse(data) {
        assert!(value.as_object().is_none() || members.iter().all(|v| json::parse(v).is_ok()));
        let written = value.to_bytes();
        assert_eq!(json::parse_stored(&written).ok().map(|v| v.to_bytes()), Some(written.clone()));
        assert_eq!(json::parse(&written).ok().map(|v| v.to_bytes()), Some(written));
    }

    let _strict = json::parse_strict(data);
}

/// Fuzzes the YAML parser.
pub fn yaml_text(data: &[u8]) {
    if let Ok(decoded) = yaml::parse(data) {
        let written = yaml::encode(&decoded.value);
        let again = yaml::parse(&written).expect("our own YAML");
        assert_eq!(again.value.to_bytes(), decoded.value.to_bytes(), "{}", text(&written));
    }
}

/// Fuzzes schema-driven JSON decoding, followed by a protobuf round trip.
pub fn object(data: &[u8]) {
    let Some((ty, body)) = choose_type(data) else { return };
    if let Ok(decoded) = json::decode(body, ty) {
        assert_protobuf_round_trips(&protobuf::encode_message(&decoded.value, ty), ty);
    }
}

/// Fuzzes protobuf decoding, with and without the envelope.
pub fn protobuf(data: &[u8]) {
    let _envelope = protobuf::decode_envelope(data);
    let Some((ty, raw)) = choose_type(data) else { return };
    if let Ok(value) = protobuf::decode(raw, ty) {
        assert_protobuf_round_trips(&protobuf::encode_message(&value, ty), ty);
    }
}

fn assert_protobuf_round_trips(written: &[u8], ty: &Type) {
    let again = protobuf::decode(written, ty).expect("our own protobuf");
    assert_eq!(protobuf::encode_message(&again, ty), written, "{}", ty.name);
}

/// Fuzzes JSON patch. A NUL byte separates the object from the patch.
pub fn json_patch(data: &[u8]) {
    if let Some((target, patch)) = parse_json_pair(data) {
        let _patched = patch::json::apply(target, &patch);
    }
}

/// Fuzzes JSON merge patch, and checks that it is idempotent.
pub fn merge_patch(data: &[u8]) {
    if let Some((mut target, patch)) = parse_json_pair(data) {
        patch::merge::apply(&mut target, patch.clone());
        let once = target.to_bytes();
        patch::merge::apply(&mut target, patch);
        assert_eq!(target.to_bytes(), once);
    }
}

/// Fuzzes strategic merge patch on a Pod.
pub fn strategic_patch(data: &[u8]) {
    let pod =
        schema::builtin_types().iter().find(|ty| ty.short_name() == "Pod").expect("there are pods");
    if let Some((target, patch)) = parse_json_pair(data) {
        let _patched = patch::strategic::apply(target, &patch, pod);
    }
}

/// Fuzzes the decoding and validation of etcd KV and watch requests.
pub fn etcd_request(data: &[u8]) {
    fn same<M: Message + Default + PartialEq + std::fmt::Debug>(data: &[u8], check: impl Fn(&M)) {
        if let Ok(request) = M::decode(data) {
            check(&request);
            assert_eq!(M::decode(request.encode_to_vec().as_slice()).as_ref(), Ok(&request));
        }
    }

    same::<etcd::RangeRequest>(data, |request| {
        let _checked = store::mvcc::validate::validate_range(request);
    });
    same::<etcd::PutRequest>(data, |request| {
        let _checked = store::mvcc::validate::validate_put(request);
    });
    same::<etcd::DeleteRangeRequest>(data, |request| {
        let _checked = store::mvcc::validate::validate_delete(request);
    });

    same::<etcd::TxnRequest>(data, |request| {
        let _checked = store::mvcc::validate::validate_txn(request);
        let _read_only = store::mvcc::validate::is_read_only(request);
    });

    same::<etcd::WatchRequest>(data, |_| {});
}

fn assert_round_trips<M: Message + Default + PartialEq + std::fmt::Debug>(data: &[u8]) {
    if let Ok(message) = M::decode(data) {
        assert_eq!(M::decode(message.encode_to_vec().as_slice()).as_ref(), Ok(&message));
    }
}

/// Fuzzes the decoding of etcd Auth requests.
pub fn auth_request(data: &[u8]) {
    assert_round_trips::<etcd::AuthenticateRequest>(data);
    assert_round_trips::<etcd::AuthUserAddRequest>(data);
    assert_round_trips::<etcd::AuthUserGetRequest>(data);
    assert_round_trips::<etcd::AuthUserChangePasswordRequest>(data);
    assert_round_trips::<etcd::AuthUserGrantRoleRequest>(data);
    assert_round_trips::<etcd::AuthUserRevokeRoleRequest>(data);
    assert_round_trips::<etcd::AuthRoleGrantPermissionRequest>(data);
    assert_round_trips::<etcd::AuthRoleRevokePermissionRequest>(data);
    assert_round_trips::<store::auth::AuthStore>(data);
}

/// Fuzzes the decoding of Raft log entries.
pub fn store_op(data: &[u8]) {
    use store::mvcc::Op;
    if let Ok((by, op)) = Op::decode_with_proposer(Bytes::copy_from_slice(data)) {
        let written = op.encode_with_proposer(&by);
        let (decoded_proposer, again) =
            Op::decode_with_proposer(written.clone().into()).expect("our own entry");
        assert_eq!(again.encode_with_proposer(&decoded_proposer), written);
    }
}

/// Fuzzes the decoding of peer messages.
pub fn peer_message(data: &[u8]) {
    assert_round_trips::<wire::store::Batch>(data);
    assert_round_trips::<wire::store::Chunk>(data);
    assert_round_trips::<store::membership::Membership>(data);
    assert_round_trips::<store::membership::MembershipChange>(data);
}

/// Fuzzes the decoding of on-disk MVCC records.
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

/// Fuzzes name resolution in the cluster DNS zone.
pub fn dns_name(data: &[u8]) {
    use dns::zone::{Query, QueryType, Zone, lookup};
    let mut zone = Zone::new("cluster.local");
    zone.set_namespace("default", true);

    let name = text(data).to_ascii_lowercase();
    for query_type in [QueryType::A, QueryType::Aaaa, QueryType::Srv] {
        let _answer = lookup(&zone, &Query { name: &name, query_type, rotation: data.len() });
    }
}

/// Fuzzes the parser of Ingress annotations, with their URL templates.
pub fn ingress_annotations(data: &[u8]) {
    ingress::fuzzing::annotations(text(data));
}

/// Fuzzes the parser of htpasswd files.
pub fn htpasswd(data: &[u8]) {
    ingress::fuzzing::htpasswd(text(data));
}

/// Fuzzes the reader of PROXY protocol headers.
pub fn proxy_header(data: &[u8]) {
    ingress::fuzzing::proxy_header(data);
}

/// Fuzzes the Ingress path normalizer. Its result must be normal, also for a backend that decodes it.
pub fn ingress_path(data: &[u8]) {
    use ingress::path::{lenient_key, match_key, normalize};

    // Rule paths are not normalized, so any text must have a stable key.
    let rule_key = match_key(text(data));
    assert_eq!(match_key(&rule_key), rule_key);

    let Ok(path) = normalize(text(data)) else { return };
    assert_eq!(normalize(&path).as_ref(), Ok(&path));

    let key = match_key(&path);
    let lenient = lenient_key(&key).ok().flatten();
    for key in [Some(&*key), lenient.as_deref()].into_iter().flatten() {
        assert!(key.starts_with('/') || key == "*", "{key}");
        assert!(!key.contains("//"), "{key}");
        assert!(key.split('/').all(|segment| segment != "." && segment != ".."), "{key}");
    }
}
