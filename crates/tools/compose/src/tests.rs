//! Converts small projects. `ecosystem/compose` compares the parsing with Docker Compose itself.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::{
    Application, BindLocation, Image, LoadOptions, Manifest, Observed, Options, Placement, Project,
    Rejected, convert,
};

/// Creates a project's folder. A text that starts with `-> ` is the target of a link.
fn load(files: &[(&str, &str)]) -> (tempfile::TempDir, Result<Project, Rejected>) {
    let dir = tempfile::tempdir().unwrap();
    let working_dir = dir.path().join("shop");
    for (name, text) in files {
        let path = working_dir.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        match text.strip_prefix("-> ") {
            Some(target) => std::os::unix::fs::symlink(target, path).unwrap(),
            None => std::fs::write(path, text).unwrap(),
        }
    }
    (dir, Project::load(&LoadOptions { working_dir, ..LoadOptions::default() }))
}

fn convert_observed(files: &[(&str, &str)], observed: Observed) -> Result<Application, Rejected> {
    let (_dir, project) = load(files);
    convert(&project?, &Options { namespace: "shop".into(), observed, ..Options::default() })
}

fn convert_files(files: &[(&str, &str)]) -> Result<Application, Rejected> {
    convert_observed(files, Observed::default())
}

/// Converts the service `web`, which has further `fields` and an image with this `config`.
fn convert_web(fields: &str, config: Value) -> Application {
    let image = Image {
        reference: "web@pinned".into(),
        config: serde_json::from_value(config).unwrap(),
        passwd: "app:x:1000:1001::/:/bin/sh".into(),
        group: "staff:x:50:".into(),
        ..Image::default()
    };
    let file = format!("{{services: {{web: {{image: web, {fields}}}}}, volumes: {{data: }}}}");
    let observed = Observed { images: [("web".to_owned(), image)].into(), ..Observed::default() };
    convert_observed(&[("compose.yaml", &file)], observed).unwrap()
}

fn pod_annotation(application: &Application, name: &str) -> Value {
    application.services[0].workload.to_json()["spec"]["template"]["metadata"]["annotations"]
        [format!("ironclad.io/{name}")]
    .clone()
}

fn variables(application: &Application) -> Value {
    let secret = find(application, "Secret", "web-env");
    let decode = |value: &Value| {
        String::from_utf8(BASE64_STANDARD.decode(value.as_str().unwrap()).unwrap()).unwrap()
    };
    secret["data"]
        .as_object()
        .unwrap()
        .iter()
        .map(|(name, value)| (name.clone(), decode(value)))
        .collect()
}

fn find(application: &Application, kind: &str, name: &str) -> Value {
    let object = application.objects().map(Manifest::to_json).find(|manifest| {
        let own = manifest["metadata"]["name"].as_str().unwrap();
        manifest["kind"] == kind && (own == name || (kind == "Secret" && own.starts_with(name)))
    });
    object.unwrap_or_else(|| panic!("no {kind} {name}"))
}

fn container(application: &Application, kind: &str, name: &str) -> Value {
    find(application, kind, name)["spec"]["template"]["spec"]["containers"][0].clone()
}

#[test]
fn problems_name_their_line_and_an_alternative() {
    for (field, expected) in [
        (
            "enviroment: [A=1]",
            "compose.yaml:4: error: services.web.enviroment: unknown field. Did you mean \
             environment?",
        ),
        (
            "deploy: {resources: {limits: {cpu: 1}}}",
            "limits.cpu: unknown field. Did you mean cpus?",
        ),
        (
            "logging: {driver: syslog}",
            "compose.yaml:4: warning: services.web.logging: has no effect. The node",
        ),
        (
            "volumes: [/var/run/docker.sock:/s]",
            "error: services.web.volumes: the cluster runs no Docker",
        ),
        ("volumes: [data:/data]", "is not in the top-level volumes"),
        ("volumes: ['./missing.conf:/a.conf:ro']", "./missing.conf does not exist"),
        ("user: app:staff", "only 'up' finds the number of staff"),
        ("devices: [/etc/shadow]", "expected a path below /dev"),
        ("depends_on: [web]", "cycle"),
        ("ports: ['81:1', '81:2']", "publishes port 81 too"),
        ("hostname: '{{.Node.Hostname}}'", "templates are not expanded"),
        ("command: ${A:?set it}", "compose.yaml:4: error: the variable A is required: set it"),
        ("command: [", "invalid YAML"),
        ("scale: 3000000000", "has a value that Kubernetes rejects"),
        ("x-ironclad: {schedule: nightly}", "Write a cron schedule"),
        ("x-ironclad: {schedule: '@daily', host: 'a.example:80'}", "cannot have ports"),
    ] {
        let file = format!("services:\n  web:\n    image: web\n    {field}\n");
        let problems = convert_files(&[("compose.yaml", &file)])
            .map_or_else(|rejected| rejected.0, |application| application.warnings);
        assert!(
            problems.iter().any(|problem| problem.to_string().contains(expected)),
            "{field}: {problems:#?}"
        );
    }
}

#[test]
fn variables_are_interpolated_and_go_into_a_secret() {
    let file = "services: {web: {image: web, env_file: web.env, environment: [
        'A=${SET}', 'B=${EMPTY:-${UNSET-x}}', 'C=${EMPTY-x}', 'D=$$(date) $$$$', DB_PASSWORD=$SET, SET, UNSET]}}";
    let application = convert_files(&[
        ("compose.yaml", file),
        (".env", "# comment\nexport SET=one # comment\nEMPTY=\n"),
        ("web.env", "QUOTED=\"a\\n${SET}\"\nLITERAL='$SET'\nA=overridden"),
    ])
    .unwrap();

    let expected = json!({
        "A": "one", "B": "x", "C": "", "D": "$(date) $$", "SET": "one", "DB_PASSWORD": "one",
        "LITERAL": "$SET", "QUOTED": "a\none",
    });
    assert_eq!(variables(&application), expected);
}

#[test]
fn override_merges_replaces_and_resets() {
    let base = "services: {web: {image: a, command: [one], ports: ['80:80'], tmpfs: /t, environment: \
         [A=1, B=1]}}";
    let overrides = "services: {web: {command: [two], ports: !override ['81:80'], tmpfs: !reset [], \
         environment: {B: 2}}}";
    let application =
        convert_files(&[("compose.yaml", base), ("compose.override.yml", overrides)]).unwrap();

    let web = container(&application, "Deployment", "web");
    assert_eq!(web["args"], json!(["two"]));
    assert_eq!(variables(&application), json!({"A": "1", "B": "2"}));
    assert_eq!(web["volumeMounts"], Value::Null);
    assert_eq!(
        find(&application, "Service", "web-published")["spec"]["ports"],
        json!([{"name": "tcp-81", "port": 81, "targetPort": 80}])
    );
}

#[test]
fn password_is_only_in_secrets_whose_names_depend_on_the_salt() {
    let file = "
services:
  web:
    image: web
    entrypoint: run --password $PASSWORD
    command: ['${PASSWORD}']
    environment: ['Db:Url=db?password=${PASSWORD}']
    healthcheck: {test: [CMD, ping, $PASSWORD]}
    post_start: [{command: login $PASSWORD}]
    labels: [auth=$PASSWORD]
    deploy: {labels: {auth: $PASSWORD}}
    configs: [settings]
    volumes: ['./.env:/settings.txt:ro']
configs: {settings: {content: $PASSWORD}}";

    let [first, second] = ["pepper", "sugar"].map(|salt| {
        let observed = Observed { salt: Some(salt.into()), ..Observed::default() };
        convert_observed(&[("compose.yaml", file), (".env", "PASSWORD=hunter2")], observed).unwrap()
    });
    for (object, other) in first.objects().zip(second.objects()) {
        assert!(!object.to_json().to_string().contains("hunter2"), "{object:?}");
        assert_eq!(object.is_configuration(), object.name() != other.name());
    }
}

#[test]
fn variable_is_missing_unless_its_default_applies_on_purpose() {
    let file = (
        "compose.yaml",
        "services: {web: {image: a, environment: [A=$BARE, 'B=${FALLBACK:-x}', PASSED]}}",
    );
    let missing = |files: &[_]| Vec::from_iter(load(files).1.unwrap().inputs().missing);

    assert_eq!(missing(&[file]), ["BARE", "FALLBACK", "PASSED"]);
    assert_eq!(missing(&[file, (".env", "OTHER=1")]), ["BARE"]);
    assert!(missing(&[file, (".env", "BARE=")]).is_empty());
}

#[test]
fn no_link_uploads_a_file_from_outside_the_project() {
    for (fields, link) in [
        ("volumes: ['./link:/a:ro']", "link"),
        ("volumes: ['./link:/a']", "link"),
        ("env_file: link", "link"),
        ("secrets: [key]", "link"),
        ("environment: [TOKEN]", ".env"),
    ] {
        let file = format!(
            "{{services: {{web: {{image: a, {fields}}}}}, secrets: {{key: {{file: link}}}}}}"
        );
        let files =
            [("compose.yaml", file.as_str()), ("../private", "TOKEN=1"), (link, "-> ../private")];
        let problems = convert_files(&files).unwrap_err().0;
        assert!(problems[0].to_string().contains("a link leads out"), "{fields}: {problems:?}");
    }

    let file = "services: {web: {image: a, volumes: ['./conf:/a:ro']}}";
    let application = convert_files(&[
        ("compose.yaml", file),
        ("../private", "1"),
        ("conf/a", "-> ../../private"),
    ])
    .unwrap();
    assert!(application.objects().all(|object| !object.is_configuration()));
}

#[test]
fn container_cannot_redirect_a_bind_mount_with_a_link() {
    let file = "services: {web: {image: a, volumes: ['./data:/a', './data/inner:/b']}}";
    let observed = Observed { placement: Placement::ThisFolder, ..Observed::default() };
    convert_observed(&[("compose.yaml", file), ("data/inner", "-> ..")], observed).unwrap_err();
}

#[test]
fn image_volume_is_a_filled_claim_that_scaling_keeps() {
    let config = json!({"Volumes": {"/pg/data": {}}});
    let single = convert_web(
        "volumes: ['data:/pg'], deploy: {update_config: {order: start-first}}",
        config.clone(),
    );
    assert_eq!(container(&single, "StatefulSet", "web")["image"], "web@pinned");
    assert_eq!(pod_annotation(&single, "fill-from-image"), "/pg,/pg/data");
    assert_eq!(single.claims().count(), 2);

    let scaled = convert_web("scale: 2", config);
    assert_eq!(scaled.services[0].claims().len(), 2);
    assert_eq!(
        scaled.services[0].claim_at("/pg/data", 0),
        single.services[0].claim_at("/pg/data", 0)
    );
}

#[test]
fn health_check_and_users_come_from_the_image() {
    let config = json!({"User": "app:staff", "Healthcheck": {"Test": ["CMD", "ping"], "Interval": 7_000_000_000_u64}});
    let web = |fields| container(&convert_web(fields, config.clone()), "Deployment", "web");

    let probe = json!({"exec": {"command": ["ping"]}, "periodSeconds": 7, "timeoutSeconds": 30, "failureThreshold": 9});
    assert_eq!(web("healthcheck: {retries: 9}")["readinessProbe"], probe);
    assert_eq!(web("healthcheck: {disable: true}")["readinessProbe"], Value::Null);

    for (fields, expected) in
        [("", [1000, 50]), ("user: app", [1000, 1001]), ("user: '7:staff'", [7, 50])]
    {
        let context = &web(fields)["securityContext"];
        assert_eq!(
            json!([context["runAsUser"], context["runAsGroup"]]),
            json!(expected),
            "{fields}"
        );
    }
}

#[test]
fn only_servers_overlap_and_restart_by_default() {
    for (fields, strategy, restart) in [
        ("", "RollingUpdate", None),
        ("restart: 'no'", "RollingUpdate", Some("no")),
        ("command: work", "Recreate", Some("no")),
        ("command: work, restart: always", "Recreate", None),
        ("command: work, restart: 'on-failure:3'", "Recreate", Some("on-failure:3")),
        ("command: serve, ports: ['80:80']", "RollingUpdate", None),
    ] {
        let application = convert_web(fields, json!({"ExposedPorts": {"80/tcp": {}}}));
        assert_eq!(
            application.services[0].workload.to_json()["spec"]["strategy"]["type"],
            strategy,
            "{fields}"
        );
        assert_eq!(pod_annotation(&application, "restart"), json!(restart), "{fields}");
        assert_eq!(container(&application, "Deployment", "web")["readinessProbe"], Value::Null);
    }
}

#[test]
fn published_port_keeps_its_address_and_has_no_node_port() {
    let service = find(
        &convert_web("ports: ['127.0.0.1:81:80', '82:80']", json!({})),
        "Service",
        "web-published",
    );
    assert_eq!(service["metadata"]["annotations"]["ironclad.io/host-ports"], "*,tcp-81=127.0.0.1");
    assert_eq!(service["spec"]["allocateLoadBalancerNodePorts"], false);
}

#[test]
fn stored_release_that_opened_a_private_port_to_everyone_is_migrated() {
    let ports = "ports: ['127.0.0.1:81:80', '127.0.0.1:82:90', '83:90']";
    let mut service = convert_web(ports, json!({})).services.remove(0);
    let current = service.objects.clone();
    crate::close_private_ports(&mut service);
    assert_eq!(service.objects, current);

    let stored = json!({
        "kind": "NetworkPolicy",
        "metadata": {"name": "web-ports-e31e5a"},
        "spec": {"ingress": [{"ports": [{"port": 80}, {"port": 90}]}]},
    });
    service.objects.push(Manifest::from_json(&stored).unwrap());
    crate::close_private_ports(&mut service);
    let nodes = json!([{"podSelector": {"matchLabels": {"ironclad.io/traffic-from": "nodes"}}}]);
    assert_eq!(
        service.objects.last().unwrap().to_json()["spec"]["ingress"],
        json!([{"from": nodes, "ports": [{"port": 80}]}, {"ports": [{"port": 90}]}])
    );
}

#[test]
fn network_gives_its_address_to_the_ports_that_name_none() {
    let file = "
        services: {web: {image: web, ports: ['81:80', '0.0.0.0:82:80']}}
        networks: {default: {driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}}}";
    let application = convert_files(&[("compose.yaml", file)]).unwrap();

    let mut objects = application.objects().map(Manifest::to_json);
    let published = objects.find(|object| object["metadata"]["name"] == "web-published").unwrap();
    assert_eq!(
        published["metadata"]["annotations"]["ironclad.io/host-ports"],
        "*,tcp-81=127.0.0.1"
    );
}

#[test]
fn port_on_one_address_is_not_opened_to_other_pods() {
    for (mapping, expected) in [
        ("81:80", json!([])),
        ("127.0.0.1:81:80", json!(["nodes"])),
        ("[::1]:81:80", json!(["nodes"])),
        ("192.0.2.1:81:80", json!(["nodes", "host-ports"])),
    ] {
        let application = convert_web(&format!("ports: ['{mapping}']"), json!({}));
        let mut objects = application.objects().map(Manifest::to_json);
        let is_opening =
            |object: &Value| object["metadata"]["name"].as_str().unwrap().starts_with("web-ports-");
        let policy = objects.find(is_opening).unwrap();
        let peers = policy["spec"]["ingress"][0]["from"].as_array().into_iter().flatten();
        let sources = peers
            .map(|peer| peer["podSelector"]["matchLabels"]["ironclad.io/traffic-from"].clone());
        assert_eq!(Value::from_iter(sources), expected, "{mapping}");
    }
}

#[test]
fn proxy_labels_become_host_flags() {
    let file = "
services:
  proxy: {image: a, volumes: ['/var/run/docker.sock:/s']}
  api:
    image: a
    labels:
      - traefik.http.routers.api.rule=Host(`shop.example`) && PathPrefix(`/api`)
      - traefik.http.services.api.loadbalancer.server.port=8000
  blog: {image: a, labels: {caddy: blog.example, caddy.reverse_proxy: '{{upstreams 2368}}'}}";

    let message = convert_files(&[("compose.yaml", file)]).unwrap_err().0[0].to_string();
    assert!(
        message.contains("api=shop.example:8000/api") && message.contains("blog=blog.example:2368"),
        "{message}"
    );
}

#[test]
fn awaited_service_is_a_job_and_starts_first() {
    let file = "services: {a: {build: ., depends_on: {z: {condition: service_completed_successfully}}}, \
         z: {build: .}}";
    let application =
        convert_files(&[("compose.yaml", file), ("Dockerfile", "FROM scratch")]).unwrap();

    assert_eq!(application.services[0].workload.to_json()["kind"], "Job");
    assert_eq!(container(&application, "Job", "z")["image"], "ironclad.internal/shop/z:latest");
}

#[test]
fn swarm_placement_becomes_node_affinity() {
    let file = "services: {agent: {image: a, deploy: {mode: global, placement: {constraints: [node.role \
         != manager]}}}}";
    let daemon_set = find(&convert_files(&[("compose.yaml", file)]).unwrap(), "DaemonSet", "agent");

    let affinity = daemon_set["spec"]["template"]["spec"]["affinity"].to_string();
    assert!(affinity.contains(r#"control-plane","operator":"DoesNotExist""#), "{affinity}");
}

#[test]
fn mounts_of_one_tree_share_a_claim() {
    let file = "services: {a: {image: a, volumes: ['./data:/d']}, b: {image: a, volumes: ['./data/img:/i:ro', './conf:/c:ro']}}";
    let files = [("compose.yaml", file), ("data/img/logo", "1"), ("conf/site", "1")];

    for (placement, expected) in
        [(Placement::Uploaded, &["data/img"][..]), (Placement::ThisFolder, &["conf", "data/img"])]
    {
        let application =
            convert_observed(&files, Observed { placement, ..Observed::default() }).unwrap();
        let locations = application.services[1].binds.iter().map(|bind| bind.location.clone());
        assert!(
            locations.eq(expected.iter().map(|path| BindLocation::Claim(path.into()))),
            "{placement:?}"
        );
        assert_eq!(application.claims().count(), 1);
    }
}

#[test]
fn claims_of_0_2_0_keep_their_data() {
    let file =
        "services: {web: {image: a, volumes: ['./db/data:/a', './db/data/logs:/b', /cache]}}";
    let legacy_claims = ["db-data", "web-cache"].map(str::to_owned).into();
    let observed =
        Observed { legacy_claims, placement: Placement::ThisFolder, ..Observed::default() };

    let application =
        convert_observed(&[("compose.yaml", file), ("db/data/stray", "1")], observed.clone())
            .unwrap();
    assert_eq!(application.services[0].claims(), observed.legacy_claims);
}

#[test]
fn service_with_the_image_of_another_is_built_too() {
    let file = "services: {a: {image: app}, b: {image: app, build: .}}";
    let application =
        convert_files(&[("compose.yaml", file), ("Dockerfile", "FROM scratch")]).unwrap();

    assert_eq!(application.services[0].image, application.services[1].image);
}

#[test]
fn memory_reservation_is_a_request_and_is_named_as_a_difference() {
    for (fields, request, is_named) in [
        ("mem_reservation: 32m", "32Mi", true),
        ("deploy: {resources: {reservations: {memory: 32m}}}", "32Mi", true),
        ("mem_limit: 32m", "0", false),
    ] {
        let application = convert_web(fields, json!({}));

        let resources = &container(&application, "Deployment", "web")["resources"];
        assert_eq!(resources["requests"]["memory"], request, "{fields}");

        let has_note =
            application.notes.iter().any(|note| note.starts_with("web: reserved memory"));
        assert_eq!(has_note, is_named, "{fields}");
    }
}

#[test]
fn only_a_swarm_service_that_restarts_is_replaced_when_unhealthy() {
    for (fields, is_replaced) in [
        ("restart: always", false),
        ("deploy: {mode: replicated}", true),
        ("deploy: {restart_policy: {condition: on-failure}}", true),
        ("deploy: {restart_policy: {condition: none}}", false),
    ] {
        let application = convert_web(&format!("healthcheck: {{test: up}}, {fields}"), json!({}));
        let container = application.services[0].workload.container().unwrap();
        assert_eq!(container.liveness_probe.is_some(), is_replaced, "{fields}");
    }
}

#[test]
fn scheduled_service_is_a_cron_job_whose_runs_do_not_overlap() {
    let application = convert_web("x-ironclad: {schedule: '0 3 * * *'}", json!({}));
    let spec = &find(&application, "CronJob", "web")["spec"];
    assert_eq!(spec["schedule"], "0 3 * * *");
    assert_eq!(spec["concurrencyPolicy"], "Forbid");
    assert_eq!(spec["jobTemplate"]["spec"]["backoffLimit"], 0);
}

#[test]
fn own_network_admits_another_project_only_from_a_namespace_with_its_label() {
    for (network, name) in [("{name: shared}", "shared"), ("{}", "shop-back")] {
        let file = format!(
            "{{services: {{db: {{image: db, networks: [back]}}}}, networks: {{back: {network}}}}}"
        );
        let application = convert_files(&[("compose.yaml", &file)]).unwrap();

        let member =
            json!({"matchLabels": {format!("external-network.ironclad.io/{name}"): "true"}});
        let policy = find(&application, "NetworkPolicy", "network-back");
        assert_eq!(
            policy["spec"]["ingress"][0]["from"][1],
            json!({"namespaceSelector": member, "podSelector": member})
        );
    }
}

#[test]
fn encrypted_network_is_a_requirement_of_the_release() {
    let file = "{services: {db: {image: db}}, networks: {default: {driver_opts: {encrypted: ''}}}}";
    assert!(convert_files(&[("compose.yaml", file)]).unwrap().needs_encryption);
}
