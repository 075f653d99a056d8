//! Finds mistakes in a container's spec that the API server accepts.
//!
//! A finding is `Degraded` if it cannot be intended, and then also explains a crash whose log does
//! not. Otherwise it is a note.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use serde_json::json;

use super::context::ContainerContext;
use super::environment::{Key, Reference, Variable};
use super::mounts::{Mount, Source, file_name};
use crate::command;
use crate::finding::{Finding, Fix};
use crate::object::ObjectRef;
use crate::rules::missing;
use crate::text;

const SHELLS: [&str; 5] = ["sh", "bash", "ash", "dash", "zsh"];
const SHELL_OPERATORS: [&str; 6] = ["&&", "||", "|", ">", ">>", "2>&1"];

/// Maximum number of mounts and of variables that are checked in one container.
const MAX_CHECKED: usize = 100;

const CHECKS: [fn(&ContainerContext) -> Option<Finding>; 10] = [
    split_script,
    operator_without_shell,
    |container| {
        container.mounts().take(MAX_CHECKED).find_map(|mount| absent_sub_path(container, mount))
    },
    windows_script,
    forward_reference,
    misencoded_secret,
    absent_optional_source,
    unmounted_volume,
    overridden_variable,
    stale_configuration,
];

pub(super) fn find(container: &ContainerContext) -> Vec<Finding> {
    CHECKS.iter().filter_map(|check| check(container)).collect()
}

/// Returns whether the container's command is a shell, or `None` if its image decides.
pub(super) fn runs_shell(container: &ContainerContext) -> Option<bool> {
    container.spec.command.as_ref()?.first()?;
    Some(container.command_words().any(|word| SHELLS.contains(&file_name(word))))
}

/// Returns the fix that makes `script` the whole command.
pub(super) fn run_script(container: &ContainerContext, shell: &str, script: &str) -> Fix {
    let patch = json!({"command": [shell, "-c", script], "args": null});
    container.patch("Pass the whole command line to sh -c, as one string", patch)
}

/// Finds `sh -c sleep 60`, where the shell runs only `sleep`.
fn split_script(container: &ContainerContext) -> Option<Finding> {
    let words = Vec::from_iter(container.command_words());
    let [shell, "-c", script, _, ..] = words[..] else { return None };

    // One more word after a whole script is the name that the shell gives itself.
    let has_commands = words[3..].iter().any(|word| word.contains(' '));
    let is_named =
        words[3..] == ["--"] || (script.contains(' ') && words.len() == 4 && !has_commands);
    let has_parameters = ["$0", "$1", "$@", "$*", "${0", "${1", "${@"]
        .iter()
        .any(|argument| script.contains(argument));
    if !SHELLS.contains(&file_name(shell)) || is_named || has_parameters {
        return None;
    }

    let cause = format!(
        "{container} runs only {script:?}, because sh -c takes one string and ignores the \
         separate arguments after it."
    );
    let fix = run_script(
        container,
        shell,
        &words[2..].join(if has_commands && script.contains(' ') { "\n" } else { " " }),
    );
    Some(container.pod.finding("CommandMalformed", cause).degraded().fixes([fix]))
}

fn operator_without_shell(container: &ContainerContext) -> Option<Finding> {
    runs_shell(container).filter(|is_shell| !is_shell)?;
    let operator = container.command_words().find(|word| SHELL_OPERATORS.contains(word))?;

    let cause = format!(
        "{container} gets {operator:?} as a plain argument, because no shell runs its command."
    );
    let fix = run_script(container, "sh", &Vec::from_iter(container.command_words()).join(" "));
    Some(container.pod.finding("CommandMalformed", cause).degraded().fixes([fix]))
}

/// Finds a `subPath` that its ConfigMap or Secret lacks. The node agent creates a directory then.
pub(super) fn absent_sub_path(container: &ContainerContext, mount: Mount) -> Option<Finding> {
    let pod = container.pod;
    let sub_path = mount.spec.sub_path.as_deref().filter(|sub_path| !sub_path.is_empty())?;
    let source = Source::of(pod, mount.volume)?;
    let files = source.files(pod)?;
    if files.keys().any(|path| std::path::Path::new(path).starts_with(sub_path)) {
        return None;
    }

    let path = &mount.spec.mount_path;
    let cause = format!(
        "{container} has an empty directory at {path}, because its subPath {sub_path:?} is not a \
         key of {}.",
        source.object
    );
    let names = files.keys().map(String::as_str);
    let only = names.clone().next().filter(|_| files.len() == 1);
    let fix = match text::near_miss(sub_path, names.clone()).or(only) {
        Some(name) => container.patch(
            format!("Did you mean {name:?}? If so, change subPath"),
            json!({"volumeMounts": [{"mountPath": path, "subPath": name}]}),
        ),
        None => pod.owner.edit("Set subPath to one of the keys"),
    };

    let finding = pod.finding("SubPathNotFound", cause).degraded();
    Some(finding.spec(format!("The volume has {}", text::list(names))).fixes([fix]))
}

pub(super) fn windows_script(container: &ContainerContext) -> Option<Finding> {
    let (path, file) = container.files().into_iter().find(|(path, file)| {
        let content = &file.confidential_content;
        let is_script = content.starts_with("#!") || path.ends_with(".sh");
        is_script
            && content.split('\n').next().is_some_and(|line| line.ends_with('\r'))
            && container.command_words().any(|word| word.contains(file_name(path)))
    })?;

    let cause = format!("The script {path}, from {}, has Windows line ends (CRLF).", file.key);
    let edit = command::edit(&file.key.object);
    let finding = Finding::new("InterpreterNotFound", &file.key.object, cause).degraded();
    Some(finding.fix("Remove the carriage returns", edit))
}

/// Finds `$(NAME)` in a value that precedes the definition of `NAME`.
pub(super) fn forward_reference(container: &ContainerContext) -> Option<Finding> {
    let variables =
        container.environment().variables.iter().filter(|variable| variable.source.is_none());
    let specs = container.spec.env.as_deref().unwrap_or_default();

    variables.take(MAX_CHECKED).find_map(|variable| {
        let position = specs.iter().rposition(|spec| spec.name == variable.name)?;
        let reference = Reference::all(specs[position].value.as_deref()?).find(|reference| {
            let is_defined =
                |others: &[Variable]| others.iter().any(|other| other.name == reference.name);
            let all = &container.environment().variables;
            let earlier = all.iter().take_while(|other| !std::ptr::eq(*other, variable)).count();
            reference.opener == "$("
                && !is_defined(&all[..earlier])
                && is_defined(&all[earlier + 1..])
        })?;

        let cause = format!(
            "{container} gets the literal text {} in {}, because {} is defined after it in env.",
            reference.text, variable.name, reference.name
        );
        let fix = format!("Move {} before {}", reference.name, variable.name);
        let finding = container.pod.finding("VariableNotExpanded", cause).degraded();
        Some(finding.fixes([container.pod.owner.edit(fix)]))
    })
}

/// Returns what looks wrong with the encoding of a Secret's value.
fn encoding_mistake(key: &Key, value: &str) -> Option<Finding> {
    let decoded = serde_json::from_value::<ByteString>(json!(value)).ok();
    let is_base64_of_text = decoded.is_some_and(|bytes| {
        let text = bytes.0.trim_ascii_end();
        text.len() >= 4 && text.iter().all(u8::is_ascii_graphic)
    });

    let (reason, problem) = match value.strip_suffix('\n') {
        Some(line) if !line.contains('\n') => ("SecretEndsWithNewline", "ends with a newline"),
        _ if is_base64_of_text => ("SecretEncodedTwice", "looks encoded with base64 twice"),
        _ => return None,
    };

    let patch = command::patch(&key.object, &json!({"stringData": {&key.name: "VALUE"}}));
    let finding = Finding::new(reason, &key.object, format!("The value of {key} {problem}."));
    Some(
        finding.intended().fix("Store the plain value. A container reads it when it starts", patch),
    )
}

/// Finds a value that was encoded with `echo` and `base64`, or put into `stringData` encoded.
pub(super) fn misencoded_secret(container: &ContainerContext) -> Option<Finding> {
    let mut secrets = container.environment().effective().filter(|variable| variable.is_secret());
    secrets.find_map(|variable| {
        encoding_mistake(variable.source.as_ref()?, variable.confidential_value.as_ref()?)
    })
}

/// Like [`misencoded_secret`] for files, in which a final newline is normal unless a login fails.
pub(super) fn misencoded_secret_file(container: &ContainerContext) -> Option<Finding> {
    let mut files = container.files().into_values().filter(|file| file.key.object.is::<Secret>());
    files.find_map(|file| encoding_mistake(&file.key, &file.confidential_content))
}

/// Reports an optional ConfigMap, Secret or key that is missing, and names what is unset then.
pub(super) fn absent_optional_source(container: &ContainerContext) -> Option<Finding> {
    let pod = container.pod;
    let environment = container.environment();

    // A container that has not started may as well be waiting for a required one.
    container.running_since().map(drop).or(container.last_exit().map(drop))?;

    if let Some(variable) = environment.skipped.first() {
        return skipped_variable(container, variable).map(Finding::intended);
    }

    let mounted =
        container.mounts().take(MAX_CHECKED).filter_map(|mount| Source::of(pod, mount.volume));
    let mut sources =
        environment.missing_sources.iter().cloned().chain(mounted.map(|source| source.object));
    let source = sources.find(|source| pod.cluster.get(source).is_missing())?;

    let finding = missing::not_found(pod.cluster, &source).intended();
    Some(finding.spec(format!("{container} starts without it if the reference is optional")))
}

/// Explains a variable whose optional key does not exist.
pub(super) fn skipped_variable(
    container: &ContainerContext,
    variable: &Variable,
) -> Option<Finding> {
    let cluster = container.pod.cluster;
    let key = variable.source.as_ref()?;

    let finding = match cluster.get(&key.object).found() {
        Some(object) => super::references::missing_key(&object, std::slice::from_ref(&key.name))?,
        None => missing::not_found(cluster, &key.object).fixes([missing::create(&key.object)]),
    };
    Some(finding.spec(format!("The reference is optional, so {} is left unset", variable.name)))
}

fn unmounted_volume(container: &ContainerContext) -> Option<Finding> {
    let pod = container.pod;
    let is_used = |name: &String| {
        let mut all = pod.spec.containers.iter().chain(pod.spec.init_containers.iter().flatten());
        all.any(|other| {
            other.volume_mounts.iter().flatten().any(|mount| mount.name == *name)
                || other.volume_devices.iter().flatten().any(|device| device.name == *name)
        })
    };
    let mut volumes = pod.spec.volumes.iter().flatten().take(MAX_CHECKED);
    let volume = volumes.find(|volume| volume.empty_dir.is_none() && !is_used(&volume.name))?;

    let effect = match volume.persistent_volume_claim {
        Some(_) => "what the pod writes is lost when it is replaced",
        None => "the pod does not see its files",
    };
    let cause = format!("No container mounts the volume {:?}, so {effect}.", volume.name);
    let fix = pod.owner.edit("Add it to volumeMounts. Copy out any data that the pod holds first");
    Some(pod.finding("VolumeNotMounted", cause).intended().fixes([fix]))
}

fn overridden_variable(container: &ContainerContext) -> Option<Finding> {
    let environment = container.environment();

    environment.variables.iter().find_map(|first| {
        let last = environment.get(&first.name)?;
        if last.confidential_value == first.confidential_value {
            return None;
        }

        let cause = format!(
            "{container} has {} twice: the later value, from {}, overrides that from {}.",
            first.name,
            last.origin(),
            first.origin()
        );
        let fix = container.pod.owner.edit("If the overridden value is right, remove the other");
        Some(container.pod.finding("VariableOverridden", cause).intended().fixes([fix]))
    })
}

/// Finds a ConfigMap or Secret that was written after the container got its copy.
fn stale_configuration(container: &ContainerContext) -> Option<Finding> {
    let pod = container.pod;
    let started = container.running_since()?;

    let variables = container.environment().variables.iter();
    let in_variables =
        variables.filter_map(|variable| Some((variable.source.clone()?.object, "variables")));
    let mounts = container.mounts().filter(|mount| mount.spec.sub_path.is_some());
    let in_mounts =
        mounts.filter_map(|mount| Some((Source::of(pod, mount.volume)?.object, "subPath mounts")));

    let last_write = |source: &ObjectRef| {
        let object = pod.cluster.get(source).found()?;
        let entries: Vec<ManagedFieldsEntry> = object.field(&["metadata", "managedFields"]);
        let has_data = |entry: &ManagedFieldsEntry| {
            let fields = entry.fields_v1.as_ref().map(|fields| &fields.0);
            fields
                .is_some_and(|fields| fields.get("f:data").or(fields.get("f:stringData")).is_some())
        };
        entries.into_iter().filter(has_data).filter_map(|entry| Some(entry.time?.0)).max()
    };
    let mut sources = in_variables.chain(in_mounts).take(MAX_CHECKED);
    let (source, usage) = sources.find(|(source, _)| last_write(source) > Some(started))?;

    let cause = format!(
        "{container} still has the old values of {source}, which changed after its start: {usage} \
         are not updated until a restart."
    );
    let mut finding =
        pod.finding("StaleConfiguration", cause).intended().fixes(pod.owner.restart());
    if source.is::<ConfigMap>() {
        finding = finding.advice("To follow changes, mount the whole ConfigMap as a volume");
    }
    Some(finding)
}
