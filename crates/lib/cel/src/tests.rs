//! End-to-end tests of CEL compilation and evaluation.

use proptest::prelude::*;

use super::*;
use crate::schema::DeclType;
use apimachinery::json;

type Outcome = Result<Val, Box<dyn std::error::Error>>;

/// The declaration of `self`.
fn declaration() -> DeclType {
    let schema = json!({"type": "object", "properties": {
        "name": {"type": "string", "maxLength": 25},
        "text": {"type": "string"},
        "namespace": {"type": "string"},
        "ratio": {"type": "number"},
        "time-out": {"type": "string", "format": "duration"},
        "day": {"type": "string", "format": "date"},
        "blob": {"type": "string", "format": "byte"},
        "ids": {"type": "array", "maxItems": 10, "x-kubernetes-list-type": "set", "items": {"type": "integer"}},
        "ports": {"type": "array", "items": {
            "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["key"],
            "items": {"type": "object", "properties": {"key": {"type": "string"}, "n": {"type": "integer"}}},
        }},
    }});
    DeclType::from_schema("selfType", &schema).unwrap()
}

/// Declares `self`, which has a schema, the dynamic object `device`, and `open`, a map in which
/// unknown keys are not an error.
fn env() -> Env {
    Env::default()
        .with_bind_macro()
        .with_variable("self", declaration().cel_type())
        .with_variable("device", Type::Dyn)
        .with_variable("open", Type::Dyn)
}

fn evaluate(program: &Program) -> Evaluation {
    let typed = json!({
        "name": "a-name-of-twenty-two-b", "namespace": "n", "ratio": 1, "time-out": "2m", "day": "2024-02-29",
        "blob": "aGk=", "ids": [1, 2, 3],
        "ports": [[{"key": "a", "n": 1}, {"key": "b", "n": 2}], [{"key": "c", "n": 3}, {"key": "a", "n": 4}]],
    });
    let device = json!({"driver": "gpu.example.com", "cores": 4, "tags": ["a", "b"]});
    let open = Val::map_with_empty_default([("known".to_owned(), Val::map([("x", Val::Int(1))]))]);

    program.evaluate(&[
        ("self", declaration().to_value(&typed)),
        ("device", (&device).into()),
        ("open", open),
    ])
}

fn run(expression: &str) -> Outcome {
    Ok(evaluate(&env().compile(expression)?).result?)
}

#[track_caller]
fn assert_true(expression: &str) {
    assert_eq!(run(expression).map_err(|e| e.to_string()), Ok(Val::Bool(true)), "{expression}");
}

#[track_caller]
fn assert_fails(expression: &str, expected: &str) {
    let Err(error) = run(expression) else { panic!("{expression} succeeded") };
    assert!(error.to_string().contains(expected), "{expression}: {error}");
}

#[test]
fn schema_determines_types_and_list_semantics() {
    for expression in [
        "self.namespace == 'n' && self.__namespace__ == 'n' && self.ratio / 2.0 == 0.5",
        "self.time__dash__out == duration('120s') && self.day.getDate() == 29 && self.blob == b'hi'",
        "self.ids == [3, 2, 1] && [3, 2, 1] != self.ids && (self.ids + [3, 4]).size() == 4",
        "(self.ports[0] + self.ports[1]).map(port, port.n) == [4, 2, 3]",
        "self.ports[0] == self.ports[0].reverse() && self.ports[0] != self.ports[1]",
        "[?self.?text, ?self.?namespace] == ['n'] && {?'k': self.?text}.size() == 0",
    ] {
        assert_true(expression);
    }
}

#[test]
fn type_errors_are_found_before_evaluation() {
    for (expression, expected) in [
        ("self.nmae == ''", "1:5: undefined field 'nmae'"),
        ("self.ids.contains(1)", "overload for 'contains' applied to 'list(int).(int)'"),
        ("self.ids.all(id, id)", "expected type 'bool' but found 'int'"),
        ("self.name.all(c, true)", "'string' cannot be range of a comprehension"),
        ("self.?name.orValue(1)", "applied to 'optional_type(string).(int)'"),
        ("true ? 1 : 'a'", "'_?_:_' applied to '(bool, int, string)'"),
        ("1 == 1.0", "'_==_' applied to '(int, double)'"),
        ("[1, 'a']", "expected type 'int' but found 'string'"),
        ("duration('1 week')", "invalid duration argument"),
        ("self.name.matches('(?=a)')", "invalid matches argument"),
        ("self.name.find('(')", "program instantiation failed: error parsing regexp"),
        ("'%d'.format([self.name])", "decimal clause can only be used on integers"),
    ] {
        let error = env().compile(expression).unwrap_err().to_string();
        assert!(error.contains(expected), "{expression}: {error}");
    }
}

#[test]
fn stored_expressions_run_despite_type_errors() {
    for expression in ["1 == 1.0", "[1, 'a'].size() == 2", "quantity('1').sign() == 1"] {
        assert!(Env::default().compile(expression).is_err(), "{expression}");
        let program = Env::default().compile_stored(expression).unwrap();
        assert_eq!(program.evaluate(&[]).result, Ok(Val::Bool(true)), "{expression}");
    }
}

#[test]
fn costs_follow_the_upstream_model() {
    // Columns: expression, estimated cost, actual cost.
    for (expression, estimated, actual) in [
        ("has(self.name)", 1, 1),
        ("self.ratio > 0.5", 3, 3),
        ("self.name.matches('^[a-z-]+$')", 35, 11),
        ("self.name in ['a', 'b']", 14, 2),
        ("self.ids.all(id, id > 0)", 53, 18),
        ("self.ids.exists(id, id > 0)", 63, 12),
        ("self.ids.map(id, id * 2)", 153, 45),
        ("self.namespace.trim()", 1_844_674_407_370_955_266, 3),
        ("self.__namespace__.trim()", 314_575, 3),
    ] {
        let checked = env().check(expression).unwrap();
        let limits = SizeLimits::ValidationRule(&declaration());
        assert_eq!(checked.estimate_cost(limits), estimated, "{expression}");
        assert_eq!(evaluate(&checked.into_program().unwrap()).cost, actual, "{expression}");
    }
}

#[test]
fn libraries_match_go_in_edge_cases() {
    for expression in [
        "type(duration('1s')) == google.protobuf.Duration && type(ip('::1')) == net.IP",
        "{true: 1}[true] == 1 && dyn({2: 'x'})[2.0] == 'x'",
        "'é-é-é'.indexOf('-', 2) == 3 && 'é-é-é'.lastIndexOf('-', 2) == 1 && 'abc'.split('', 2) == ['a', 'bc']",
        "string(2500000.0) == '2.5e+06' && '%.2f %X'.format([1234.5, 'z']) == '1,234.50 7A'",
        "!quantity('2000m').isInteger() && quantity('2e30').isGreaterThan(quantity('1e30'))",
        "int(duration('2000000h1ns')) % 10 == 1 && [duration('1s'), duration('1m')].sum().getSeconds() == 61",
        "string(timestamp('9999-12-31T23:59:59.50+02:00')) == '9999-12-31T23:59:59.5+02:00'",
        "!isIP('::ffff:1.2.3.4') && !isIP('fe80::1%eth0') && !isCIDR('10.0.0.0/08')",
        "url('/a b#c').getEscapedPath() == '/a%20b' && [optional.none(), optional.of(1)].unwrapOpt() == [1]",
    ] {
        assert_true(expression);
    }
}

#[test]
fn authorizer_receives_the_attributes_of_a_check() {
    let authorize: AuthorizeFn = std::sync::Arc::new(|check: &AuthzCheck, verb: &str| {
        let AuthzCheck {
            service_account, path, group, resource, subresource, namespace, name, ..
        } = check;
        let account = service_account.as_ref().map_or("", |(_, name)| name);
        let parts: [&str; 8] = [account, verb, path, group, resource, subresource, namespace, name];
        AuthzDecision { allowed: true, reason: parts.join("|"), error: None }
    });
    let env = Env::default().with_variable("a", Type::AUTHORIZER);
    let variables = [("a", Authorizer::new(authorize).into())];
    let run = |expression: &str| env.compile(expression).unwrap().evaluate(&variables).result;

    let scale = "a.serviceAccount('ns', 'sa').group('apps').resource('deployments')\
                 .subresource('scale').namespace('n').name('x').check('get').reason()";
    assert_eq!(run(scale), Ok(Val::text("sa|get||apps|deployments|scale|n|x")));
    assert_eq!(run("a.path('/livez').check('get').reason()"), Ok(Val::text("|get|/livez|||||")));
    assert!(run("a.path('')").is_err() && run("a.serviceAccount('A', 'b')").is_err());

    let three_checks = "['a', 'b', 'c'].all(verb, a.path('/').check(verb).allowed())";
    assert_eq!(run(three_checks), Err(EvalError::CostLimitExceeded));
}

#[test]
fn standard_expressions_evaluate_per_spec() {
    for expression in [
        "1 + 2 * 3 == 7 && (1 + 2) * 3 == 9",
        "-9223372036854775808 < 0 && 0x10 == 16 && 7 / 2 == 3 && -7 % 3 == -1",
        "1.5 + .5 == 2.0 && 1e3 == 1000.0 && dyn(2) == 2.0 && 3u > 2",
        "'a' + \"b\" == r'ab' && '\\u0041\\n' == \"A\\n\" && '''a'b''' == \"a'b\" && b'\\xff' != b'a'",
        "true ? !false : 1 / 0 == 1",
        "1 / 0 == 1 || true",
        "!(false && 1 / 0 == 1)",
        "device.driver == 'gpu.example.com' && device['cores'] >= 4 && 'cores' in device",
        "has(device.cores) && !has(device.none) && 'b' in device.tags && !(3 in [1, 2])",
        "device.tags.all(t, t.size() == 1) && device.tags.exists(t, t == 'b')",
        "[1, 2, 3].filter(i, i > 1).map(i, i * 2) == [4, 6] && [1, 2].map(i, i > 1, i + 1) == [3]",
        "[1, 2, 3].exists_one(i, i > 2) && {'a': 1, 'b': 2}.all(k, k < 'c') && {1: 'x'}[dyn(1u)] == 'x'",
        "[5, 6].all(i, v, v == i + 5) && {'a': 1}.exists(k, v, k == 'a' && v == 1) && [1, 2].existsOne(i, v, i == 1)",
        "[5, 6].transformList(i, v, i + v) == [5, 7] && [5, 6].transformList(i, v, i > 0, v) == [6]",
        "{'a': 1, 'b': 2}.transformMap(k, v, v > 1, v * 2) == {'b': 4} && ['x'].transformMap(i, v, v) == {0: 'x'}",
        "{'a': 'b'}.transformMapEntry(k, v, {v: k}) == {'b': 'a'}",
        "cel.bind(d, device.driver, d.startsWith('gpu.') && d.endsWith('.com') && d.contains('example'))",
        "'abc'.matches('^a.c$') && 'a,b'.split(',') == ['a', 'b'] && ['a', 'b'].join('-') == 'a-b'",
        "'héllo'.substring(1, 3) == 'él' && 'aBc'.lowerAscii() == 'abc' && 'abc'.indexOf('c') == 2",
        "'aaa'.replace('a', 'b', 2) == 'bba' && 'abc'.charAt(1) == 'b' && ' a '.trim() == 'a'",
        "[3, 1, 2].max() == 3 && [3, 1, 2].min() == 1 && [1, 2].sum() == 3 && [1, 2].isSorted()",
        "quantity('1Gi').compareTo(quantity('1024Mi')) == 0 && quantity('2').isGreaterThan(quantity('1500m'))",
        "quantity('1').add(quantity('1')).asInteger() == 2 && !isQuantity('x') && sign(quantity('-1')) == -1",
        "semver('1.10.0').isGreaterThan(semver('1.9.0')) && semver('1.0.0-rc.1').isLessThan(semver('1.0.0'))",
        "semver('v1.2', true).minor() == 2 && !isSemver('1.2') && semver('1.2.3') == semver('1.2.3')",
        "device.?none.orValue('x') == 'x' && device.?driver.hasValue() && device[?'cores'].orValue(1) == 4",
        "open.other.?x.orValue(0) == 0 && open.known.x == 1 && !('other' in open)",
        "int('5') == 5 && string(5) == '5' && double(1) == 1.0 && bool('true') && size('abc') == 3",
        "has(optional.of(device).cores) && !has(device.?none.x) && !optional.ofNonZeroValue('').hasValue()",
        "device.?cores.optMap(n, n + 1).value() == 5 && !device.?cores.optFlatMap(n, device.?none).hasValue()",
        "[2, 1, 2].distinct().sort().reverse() == [2, 1] && [[1], [2, 3]].flatten().slice(1, 3) == [2, 3]",
        "['bb', 'c'].sortBy(t, t.size()).first().value() == 'c' && lists.range(3).last().value() == 2",
        "lists.range(2000).all(i, 'a'.matches('a')) && isURL('https://a/{b} c') && !isURL('https://a b')",
        "!format.dns1123LabelPrefix().validate('a-').hasValue()",
        "null == null // a comment\n && true",
    ] {
        assert_true(expression);
    }
}

#[test]
fn compile_errors_report_position() {
    let expected_tokens = "'.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";
    let missing_operand_error = format!(
        "mismatched input '<EOF>' expecting {{'[', '{{', '(', {expected_tokens}\n | 1 +\n | ...^"
    );
    let missing_argument_error = format!(
        "mismatched input '<EOF>' expecting {{'[', '{{', '(', ')', {expected_tokens}\n | bad(\n | ....^"
    );

    // Columns: expression, expected error.
    for (expression, expected) in [
        (
            "other == 1",
            "1:1: undeclared reference to 'other' (in container '')\n | other == 1\n | ^",
        ),
        (
            "1 +\n nope(1)",
            "2:6: undeclared reference to 'nope' (in container '')\n |  nope(1)\n | .....^",
        ),
        ("1 +", &format!("1:4: Syntax error: {missing_operand_error}")),
        ("bad(", &format!("1:5: Syntax error: {missing_argument_error}")),
        ("(1", "1:3: Syntax error: missing ')' at '<EOF>'\n | (1\n | ..^"),
        ("1 = 1", "1:3: Syntax error: token recognition error at: '= '\n | 1 = 1\n | ..^"),
        ("'a", "1:1: Syntax error: token recognition error at: ''a'\n | 'a\n | ^"),
        ("has(device)", "1:5: invalid argument to has() macro\n | has(device)\n | ....^"),
    ] {
        assert_fails(expression, &format!("ERROR: <input>:{expected}"));
    }
}

#[test]
fn runtime_errors_report_cause() {
    // Columns: expression, expected error.
    for (expression, expected) in [
        ("device.none == 1", "no such key: none"),
        ("device.tags[2]", "index out of bounds: 2"),
        ("device.cores + 'a'", "no such overload"),
        ("device.driver < 1", "no such overload"),
        ("9223372036854775807 + 1", "integer overflow"),
        ("1 / 0", "division by zero"),
        ("open.known.y", "no such key: y"),
    ] {
        assert_fails(expression, expected);
    }
}

#[test]
fn time_ip_url_and_format_libraries_work() {
    for expression in [
        "duration('1h30m') > duration('89m') && duration('-1.5s') + duration('1500ms') == duration('0s')",
        "timestamp('2024-02-29T12:00:00Z') - duration('24h') == timestamp('2024-02-28T13:00:00+01:00')",
        "timestamp('2024-02-29T23:30:00Z').getDate('+01:00') == 1 && duration('90m').getHours() == 1",
        "timestamp('2024-02-29T23:30:00Z').getDayOfWeek() == 4 && string(duration('1m')) == '60s'",
        "isIP('::1') && ip('127.0.0.1').isLoopback() && ip('fe80::1').family() == 6 && !ip.isCanonical('::0001')",
        "cidr('10.0.0.0/8').containsIP('10.1.2.3') && !cidr('10.0.0.0/8').containsCIDR('0.0.0.0/0')",
        "cidr('10.1.2.3/8').masked() == cidr('10.0.0.0/8') && cidr('::/0').containsIP(ip('fe80::1'))",
        "url('https://a.b:80/p/q?x=1&x=2').getHostname() == 'a.b' && url('https://a.b:80/p').getPort() == '80'",
        "url('https://a.b/p?x=1&x=2').getQuery() == {'x': ['1', '2']} && isURL('/p') && !isURL('a b')",
        "!format.dns1123Label().validate('a-b').hasValue() && format.named('uuid').hasValue()",
        "format.dns1123Label().validate('A').value()[0].contains('lowercase')",
        "sets.contains([1, 2, 3], [3, 1]) && sets.equivalent([1, 1], [1]) && !sets.intersects([1], [2])",
        "'%s has %d, %.1f%%'.format([['a', 'b'], 2, 99.5]) == '[\"a\", \"b\"] has 2, 99.5%'",
        "type(1) == int && type('a') == string && type(device.tags) == list && type(1) != type(1.0)",
        "'a1b22'.findAll('[0-9]+') == ['1', '22'] && [1].all(ip, ip == 1)",
    ] {
        assert_true(expression);
    }
}

/// The rules are copied from widely used CRDs, such as Gateway API.
#[test]
fn real_world_crd_rules_compile() {
    for expression in [
        r#"(self.type in ['Exact','PathPrefix']) ? self.value.matches(r"""^(?:[-A-Za-z0-9/._~!$&'()*+,;=:@]|[%][0-9a-fA-F]{2})+$""") : true"#,
        "self.all(l, l.protocol in ['HTTP', 'TCP', 'UDP'] ? !has(l.tls) : true)",
        "self.all(l1, self.exists_one(l2, l1.port == l2.port && (has(l1.hostname) && has(l2.hostname) ? l1.hostname == \
         l2.hostname : !has(l1.hostname) && !has(l2.hostname))))",
        "!(has(self.request) && has(self.backendRequest) && duration(self.request) != duration('0s') && \
         duration(self.backendRequest) > duration(self.request))",
        "self.filter(f, f.type == 'RequestRedirect').size() <= 1",
        "has(self.a) && self.a.exists(k, k == 'v') && !matches(self.a['v'], 'v1.[0-4].\\\\d+')",
        "(self.size() == 0 || isIP(self)) ? true : !format.dns1123Subdomain().validate(self).hasValue()",
        "oldSelf.hasValue() || self.?x.orValue('') != \"\"",
    ] {
        let env =
            Env::default().with_variable("self", Type::Dyn).with_variable("oldSelf", Type::Dyn);
        let compiled = env.compile(expression);
        assert!(compiled.is_ok(), "{expression}: {compiled:?}");
    }
}

#[test]
fn object_literals_require_declared_types() {
    let expression = "Object{metadata: Object.metadata{labels: {'a': 'b'}}, list: [JSONPatch{op: 'add', \
                path: '/x/' + jsonpatch.escapeKey('a/b~')}], n: 1}";
    let result = evaluate(&env().with_patch_types().compile(expression).unwrap()).result.unwrap();
    let expected = json!({"list": [{"op": "add", "path": "/x/a~1b~0"}], "metadata": {"labels": {"a": "b"}}, "n": 1});
    assert_eq!(result.to_json(), Ok(expected));
    assert!(run(expression).is_err());

    // Each list contains the previous one eight times.
    let grown =
        (0..12).fold("[1]".to_owned(), |list, _| format!("cel.bind(a, {list}, [a,a,a,a,a,a,a,a])"));
    assert_eq!(run(&grown).unwrap().to_json(), error::fail("the value is too large"));
}

#[test]
fn depth_and_cost_limits_are_enforced() {
    let deep = format!("{}1{}", "(".repeat(5000), ")".repeat(5000));
    assert_fails(&deep, "recursion limit");
    assert_fails(&format!("1{}", "+1".repeat(251)), "max recursion depth exceeded");
    assert_fails(&format!("[1]{}", ".map(a, {a: a})".repeat(60)), "too complex to type-check");
    assert_fails(&format!("[1]{}", ".map(a, dyn([[[a]]]))".repeat(120)), "levels deep");

    let list = format!("[{}]", "1,".repeat(200));
    let long = format!("{list}.all(a, {list}.all(b, {list}.all(c, a + b + c > 0)))");
    assert_fails(&format!("{long} || true"), "cost limit");
    assert_true("lists.range(300).all(a, lists.range(300).exists_one(b, a == b))");
}

/// The maximum length of a device selector.
const MAX_EXPRESSION_LENGTH: usize = 10 * 1024;

/// Repeats `before` and `after` around `middle` up to the maximum expression length.
fn pad_to_max_length(before: &str, middle: &str, after: &str) -> String {
    let n = (MAX_EXPRESSION_LENGTH - middle.len()) / (before.len() + after.len());
    format!("{}{middle}{}", before.repeat(n), after.repeat(n))
}

#[test]
fn maximum_length_chains_evaluate() {
    // Columns: repeated prefix, innermost expression, repeated suffix.
    for (before, middle, after) in [
        ("!", "true", ""),
        ("-", "1", ""),
        ("", "1", "+1"),
        ("", "true", "&&true"),
        ("", "false", "||true"),
        ("", "open", ".?a"),
        ("", "open", "[?'a']"),
        ("", "'a'", ".trim()"),
        ("", "[1]", ".filter(a, true)"),
        ("false ? 1 : ", "2", ""),
    ] {
        let expression = format!("{}{middle}{}", before.repeat(249), after.repeat(249));
        assert!(run(&expression).is_ok(), "{before}{middle}{after}: {:?}", run(&expression));
    }
}

/// Parsing, evaluation and drop are recursive. The deepest allowed tree must fit on a test thread's
/// 2 MiB stack in a debug build.
#[test]
fn deep_nesting_does_not_overflow_stack() {
    let nested = |n: usize| format!("{}true{}", "(".repeat(n), ")".repeat(n));
    assert_true(&nested(249));
    assert_fails(&nested(250), "recursion limit exceeded: 250");

    // Columns: repeated prefix, innermost expression, repeated suffix. Errors are fine, as long as
    // nothing crashes.
    for (before, middle, after) in [
        ("!(", "true", ")"),
        ("[", "1", "]"),
        ("{1:", "1", "}"),
        ("dyn(", "1", ")"),
        ("'a'.contains(", "'a'", ")"),
        ("[1].map(a,", "a", ")"),
        ("cel.bind(a,[1],", "a", ")"),
        ("open[", "'a'", "]"),
        ("true?1:0||1&&0<0+0*-(", "1", ")"),
        ("true?!!(", "1", "):1"),
        ("false||true&&1<1+1*-(", "1", ")"),
    ] {
        for n in [50, 120, 249, 400] {
            let _value = run(&format!("{}{middle}{}", before.repeat(n), after.repeat(n)));
        }
        let _value = run(&pad_to_max_length(before, middle, after));
    }
}

/// Values that double at each step would exhaust memory or take forever to compare.
#[test]
fn exponential_growth_hits_cost_limit() {
    for expression in [
        "[1]".to_owned()
            + &".map(a, [a, a])".repeat(60)
            + " == [1]"
            + &".map(a, [a, a])".repeat(60),
        "['aaaaaaaa']".to_owned() + &".map(a, a + a)".repeat(60),
        "['aaaaaaaa']".to_owned() + &".map(a, a.replace('a', a))".repeat(60),
        "['aaaaaaaa']".to_owned() + &".map(a, [a, a, a].join(a))".repeat(60),
        "['aaaaaaaa']".to_owned() + &".map(a, a.split('').join(a))".repeat(60),
        "[dyn('aaaaaaaa')]".to_owned() + &".map(a, a + a)".repeat(60),
        "[[1]]".to_owned() + &".map(a, a + a)".repeat(60),
        "lists.range(9000000000)".to_owned(),
        format!("'{}'.findAll('a')", "a".repeat(50_000)),
        "lists.range(4000).exists(i, 'a'.matches(string(i)))".to_owned(),
    ] {
        assert_fails(&expression, "cost limit");
    }
}

proptest! {
    /// Any input yields a value or an error.
    #[test]
    fn arbitrary_input_never_panics(expression in "[a-z0-9 ().,?:\\[\\]{}'\"+*/%<>=!&|\\\\-]{0,40}") {
        let _unused = run(&expression);
    }

    /// Integer literals parse and compare as they do in Rust.
    #[test]
    fn integer_comparison_matches_rust(a: i64, b: i64) {
        prop_assert_eq!(run(&format!("{a} < {b}")).ok(), Some(Val::Bool(a < b)));
        prop_assert_eq!(run(&format!("{a} == {b}")).ok(), Some(Val::Bool(a == b)));
    }
}
