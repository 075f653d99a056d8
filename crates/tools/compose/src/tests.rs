//! Converts small projects. `ecosystem/compose` compares the parsing with Docker Compose itself.

use serde_json::{Value, json};

use crate::{Application, LoadOptions, Options, Project, Rejected, convert};

fn convert_files(files: &[(&str, &str)]) -> Result<Application, Rejected> {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    let options = LoadOptions {
        working_dir: dir.path().to_owned(),
        name: Some("shop".into()),
        ..Default::default()
    };
    convert(&Project::load(&options)?, &Options { namespace: "shop".into(), ..Options::default() })
}

fn find(application: &Application, kind: &str, name: &str) -> Value {
    let object = application.objects().find(|manifest| {
        let own = manifest["metadata"]["name"].as_str().unwrap();
        manifest["kind"] == kind && (own == name || (kind == "Secret" && own.starts_with(name)))
    });
    object.unwrap_or_else(|| panic!("no {kind} {name}")).clone()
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
        ("volumes: [./missing.conf:/a.conf]", "cannot read ./missing.conf"),
        ("ports: ['127.0.0.1:80:80']", "is not published"),
        ("user: app:staff", "expected a number"),
        ("depends_on: [web]", "cycle"),
        ("ports: ['81:1', '81:2']", "publishes port 81 too"),
        ("restart: 'no'", "runs once, as a Job"),
        ("restart: on-failure:3", "restarted whenever it exits"),
        ("hostname: '{{.Node.Hostname}}'", "templates are not expanded"),
        ("volumes: [./a_b:/a, ./a-b:/b]", "would both be named"),
        ("volumes: [/pg:/var/lib/postgresql]\n    scale: 2", "cannot share a volume"),
        ("command: ${A:?set it}", "compose.yaml:4: error: the variable A is required: set it"),
        ("command: [", "invalid YAML"),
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
fn variables_are_interpolated_and_credentials_go_into_a_secret() {
    let file = "services: {web: {image: web, env_file: web.env, environment: [
        'A=${SET}', 'B=${EMPTY:-${UNSET-x}}', 'C=${EMPTY-x}', 'D=$$(date) $$$$', DB_PASSWORD=$SET, SET, UNSET]}}";
    let application = convert_files(&[
        ("compose.yaml", file),
        (".env", "# comment\nexport SET=one # comment\nEMPTY=\n"),
        ("web.env", "QUOTED=\"a\\n${SET}\"\nLITERAL='$SET'\nA=overridden"),
    ])
    .unwrap();

    let variables = [("A", "one"), ("B", "x"), ("C", ""), ("D", "$$(date) $$$"), ("SET", "one")];
    let expected = variables.map(|(name, value)| json!({"name": name, "value": value}));
    assert_eq!(container(&application, "Deployment", "web")["env"], json!(expected));
    assert_eq!(
        find(&application, "Secret", "web-env")["data"],
        json!({"DB_PASSWORD": "b25l", "LITERAL": "JFNFVA==", "QUOTED": "YQpvbmU="})
    );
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
    assert_eq!(web["env"], json!([{"name": "A", "value": "1"}, {"name": "B", "value": "2"}]));
    assert_eq!(web["volumeMounts"], Value::Null);
    assert_eq!(
        find(&application, "Service", "web-published")["spec"]["ports"],
        json!([{"name": "tcp-81", "port": 81, "targetPort": 80}])
    );
}

#[test]
fn database_never_shares_its_volume() {
    let db = "image: postgres, volumes: [data:/var/lib/postgresql/data]";
    let convert = |services: String| {
        convert_files(&[(
            "compose.yaml",
            &format!("{{services: {{{services}}}, volumes: {{data: }}}}"),
        )])
    };

    let start_first =
        convert(format!("db: {{{db}, deploy: {{update_config: {{order: start-first}}}}}}"))
            .unwrap();
    assert_eq!(start_first.services[0].workload["kind"], "StatefulSet");
    convert(format!("db: {{{db}, scale: 2}}")).unwrap_err();
    convert(format!("a: {{{db}}}, b: {{{db}}}")).unwrap_err();
}

#[test]
fn service_that_a_proxy_names_gets_a_stable_address_and_a_probe() {
    let file = "services: {my_app: {image: a}, cache: {image: a}, proxy: {image: a, volumes: \
         [./a.conf:/a.conf:ro]}}";
    let application =
        convert_files(&[("compose.yaml", file), ("a.conf", "proxy_pass http://my_app:8000;")])
            .unwrap();

    let service = find(&application, "Service", "my-app");
    assert_eq!(service["spec"]["ports"][0]["port"], 8000);
    assert_eq!(service["metadata"]["annotations"]["ironclad.io/dns-aliases"], "my_app");
    assert_eq!(
        container(&application, "Deployment", "my-app")["readinessProbe"]["tcpSocket"]["port"],
        8000
    );
    assert_eq!(find(&application, "Service", "cache")["spec"]["clusterIP"], "None");
}

#[test]
fn awaited_service_is_a_job_and_starts_first() {
    let file = "services: {a: {build: ., depends_on: {z: {condition: service_completed_successfully}}}, \
         z: {build: .}}";
    let application =
        convert_files(&[("compose.yaml", file), ("Dockerfile", "FROM scratch")]).unwrap();

    assert_eq!(application.services[0].workload["kind"], "Job");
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
fn copied_folder_has_its_mount_points_and_keeps_keys_in_a_secret() {
    let file = "{services: {web: {image: a, volumes: [./site:/site:ro, up:/site/uploads]}}, volumes: \
         {up: {name: v2}}}";
    let application = convert_files(&[("compose.yaml", file), ("site/.env", "A=1")]).unwrap();

    assert_eq!(
        find(&application, "Secret", "web-site")["data"],
        json!({".env": "QT0x", "uploads_.keep": ""})
    );
    find(&application, "PersistentVolumeClaim", "v2");
}

#[test]
fn service_with_the_image_of_another_is_built_too() {
    let file = "services: {a: {image: app, volumes: ['.:/app']}, b: {image: app, build: .}}";
    let application =
        convert_files(&[("compose.yaml", file), ("Dockerfile", "FROM scratch")]).unwrap();

    assert_eq!(application.services[0].build, application.services[1].build);
    assert_eq!(container(&application, "Deployment", "a")["volumeMounts"], Value::Null);
}
