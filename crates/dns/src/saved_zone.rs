//! The copy of the zone on disk, from which a restarted server answers until it reaches the API
//! server.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use daemon::Context;
use parking_lot::RwLock;

use crate::config::Config;
use crate::zone::{Zone, ZoneSnapshot};

/// The zone is saved at most this often, and on shutdown.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Reads the saved zone. Returns `None` if there is none, or if it is unusable.
pub(crate) fn load(config: &Config) -> Option<Zone> {
    let file = config.zone_file.as_ref()?;
    let json = std::fs::read(file).ok()?;

    match serde_json::from_slice(&json) {
        Ok(snapshot) => Zone::from_snapshot(&config.domain, snapshot),
        Err(error) => {
            tracing::info!(%error, file = %file.display(), "ignoring a damaged DNS zone file");
            None
        }
    }
}

/// Saves `zone` at once, and then whenever its records have changed, until shutdown.
pub(crate) async fn keep_saving(file: PathBuf, zone: Arc<RwLock<Zone>>, ctx: Context) {
    let mut saved_serial = None;
    let mut is_failing = false;

    // After a handover, the file belongs to the new instance.
    while !ctx.sockets.is_handed_over() {
        let is_last_round = ctx.shutdown.is_cancelled();
        let serial = zone.read().serial();

        if saved_serial != Some(serial) {
            let zone = zone.clone();
            let path = file.clone();
            let saving = ctx.tasks.spawn_blocking(move || {
                let snapshot = zone.read().snapshot();
                save(&path, &snapshot)
            });

            let result = saving.await.map_err(io::Error::other).and_then(|result| result);
            let was_failing = std::mem::replace(&mut is_failing, result.is_err());
            match result {
                Ok(()) => saved_serial = Some(serial),
                Err(error) if !was_failing => {
                    tracing::info!(%error, file = %file.display(), "failed to save the DNS zone, will retry");
                }
                Err(_) => {}
            }
        }

        if is_last_round {
            return;
        }
        ctx.shutdown.run_until_cancelled(tokio::time::sleep(SAVE_INTERVAL)).await;
    }
}

/// Replaces `file` atomically. It is not synced, because the store may share the disk, and `load`
/// ignores a file that a power loss has damaged.
fn save(file: &Path, snapshot: &ZoneSnapshot) -> io::Result<()> {
    let temporary = file.with_extension("new");
    let mut writer = daemon::private_files::append(&temporary)?;
    writer.set_len(0)?;
    writer.write_all(&serde_json::to_vec(snapshot)?)?;

    std::fs::rename(temporary, file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::zone::{Query, QueryType, lookup};

    #[test]
    fn saved_zone_is_loaded_unless_it_is_damaged_or_of_another_domain() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("zone.json");
        let config = Config { zone_file: Some(file.clone()), ..Config::default() };
        assert!(load(&config).is_none());

        let mut zone = Zone::new(&config.domain);
        let service =
            serde_json::json!({"spec": {"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"]}});
        zone.set_service("shop", "web", Some(&serde_json::from_value(service).unwrap()), &[]);
        save(&file, &zone.snapshot()).unwrap();

        let loaded = load(&config).unwrap();
        for name in ["web.shop.svc.cluster.local", "7.0.96.10.in-addr.arpa", "cluster.local"] {
            let query = Query { name, query_type: QueryType::Any, rotation: 0 };
            assert_eq!(lookup(&loaded, &query), lookup(&zone, &query), "{name}");
        }

        assert!(load(&Config { domain: "other.local".into(), ..config.clone() }).is_none());
        std::fs::write(&file, r#"{"domain":"#).unwrap();
        assert!(load(&config).is_none());
    }
}
