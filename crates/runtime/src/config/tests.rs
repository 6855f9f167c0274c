use std::fmt::Write as _;
use std::path::Path;

use clap::Command;

use super::*;

fn load_with(args: &[&str], environment: &[(&str, &str)]) -> Result<NodeConfig, String> {
    let command = matches_of(Command::new("serve").no_binary_name(true));
    let flags = command.try_get_matches_from(args).map_err(|e| e.to_string())?;
    let find =
        |name: &str| environment.iter().find(|(n, _)| *n == name).map(|(_, v)| (*v).to_owned());
    load(&flags, find).map_err(|e| e.to_string())
}

const NEEDED: [&str; 4] = ["--node-id", "1", "--data", "d"];

#[test]
fn precedence_is_flags_environment_file_defaults() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a.toml");
    std::fs::write(&file, "lanes = 3\npersist_bytes = \"2MiB\"\nlog_level = \"debug\"").unwrap();
    let file = file.to_str().unwrap();
    let args = [&NEEDED[..], &["--config", file, "--log-level", "warn"]].concat();
    let config = load_with(&args, &[("ATOLL_LANES", "4"), ("ATOLL_LOG_LEVEL", "error")]).unwrap();
    assert_eq!(
        (config.lanes, config.persist_bytes, config.log_level.as_str()),
        (4, 2 << 20, "warn")
    );
    assert_eq!(config.connections_max, 10_000);
}

#[test]
fn empty_variable_does_not_turn_off_what_the_file_turns_on() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("a.toml");
    std::fs::write(&file, "metrics_role = \"monitor\"").unwrap();
    let args = [&NEEDED[..], &["--config", file.to_str().unwrap()]].concat();
    let config = load_with(&args, &[("ATOLL_METRICS_ROLE", "")]).unwrap();
    assert_eq!(config.metrics_role, "monitor");
}

#[test]
fn errors_name_setting_value_source_and_range() {
    let error = load_with(&NEEDED, &[("ATOLL_PERSIST_BYTES", "3 MB")]).unwrap_err();
    assert_eq!(
        error,
        "setting persist_bytes refused: \"3 MB\" from the environment: unit \"MB\" is not one of \
        B, KiB, MiB, GiB, TiB (allowed: 1MiB to 16GiB)"
    );
    let error = load_with(&["--node-id", "1"], &[]).unwrap_err();
    assert!(
        error.starts_with("setting data is missing: give --data, ATOLL_DATA or data"),
        "{error}"
    );
    let error = load_with(&[&NEEDED[..], &["--listen", "0.0.0.0:1"]].concat(), &[]).unwrap_err();
    assert!(error.contains("listen 0.0.0.0:1 is reachable from other machines"), "{error}");
    let args = [&NEEDED[..], &["--listen", "0.0.0.0:1", "--insecure-listen"]].concat();
    assert!(load_with(&args, &[]).unwrap().insecure_listen);
    let args = [&NEEDED[..], &["--bootstrap", "2=h:1/2"]].concat();
    assert!(load_with(&args, &[]).unwrap_err().contains("node_id 1 is not in bootstrap"));
}

#[test]
fn member_without_ports_listens_on_all_addresses() {
    let load = |flags: &[&str]| load_with(&[&NEEDED[..], flags].concat(), &[]);
    let listens = |flags: &[&str]| {
        let config = load(&[flags, &["--insecure-listen"]].concat()).unwrap();
        [config.listen, config.peer_listen, config.http_listen].join(" ")
    };
    let loopback = "127.0.0.1:7400 127.0.0.1:7401 127.0.0.1:7402";
    assert_eq!(listens(&["--bootstrap=1=a,2=b"]), "[::]:7400 [::]:7401 [::]:7402");
    assert_eq!(listens(&["--bootstrap=1=10.0.0.1"]), "0.0.0.0:7400 0.0.0.0:7401 0.0.0.0:7402");
    let flags = ["--bootstrap=1=[fd00::1]", "--http-listen=:7402"];
    assert_eq!(listens(&flags), "[::]:7400 [::]:7401 127.0.0.1:7402");
    assert_eq!(listens(&["--bootstrap=1=a:7400/7401/7402,2=b"]), loopback);
    assert_eq!(listens(&["--bootstrap=1=localhost"]), loopback);
    assert!(load(&["--bootstrap=1=a"]).unwrap_err().contains("without encryption"));
    // The cluster's id comes from this text.
    assert_eq!("1=a".parse::<Bootstrap>().unwrap().to_string(), "1=a:7400/7401/7402");
}

#[test]
fn trial_is_only_for_a_node_without_settings() {
    let flags = matches_of(Command::new("serve")).get_matches_from(["serve"]);
    let trial = |variable: &str| {
        let environment = |name: &str| (name == variable).then(|| "1".to_owned());
        load_trial(&flags, environment, Path::new("trial"))
    };
    let config = trial("NONE").unwrap().unwrap();
    assert_eq!((config.data.as_path(), &*config.listen), (Path::new("trial"), "0.0.0.0:7400"));
    for name in ["NODE_ID", "DATA", "BOOTSTRAP", "JOIN", "TLS_DIR", "CONFIG"] {
        assert!(trial(&format!("ATOLL_{name}")).is_none(), "{name}");
    }

    let volume = tempfile::tempdir().unwrap();
    let data = volume.path().display().to_string();
    let environment = |name: &str| (name == "ATOLL_DEFAULT_DATA").then(|| data.clone());
    assert_eq!(
        load_trial(&flags, environment, Path::new("t")).unwrap().unwrap().data,
        Path::new("t")
    );
    std::fs::create_dir(volume.path().join("log")).unwrap();
    assert!(load_trial(&flags, environment, Path::new("t")).is_none());
}

#[test]
fn folder_of_the_image_overrules_no_setting_and_its_data_is_not_left_behind() {
    let volume = tempfile::tempdir().unwrap();
    let [file, default, trial] = ["a.toml", "data", "trial"].map(|it| volume.path().join(it));
    std::fs::write(&file, "data = \"own\"").unwrap();
    let data = |args: &[&str]| {
        let image = [("ATOLL_DEFAULT_DATA", default.to_str().unwrap()), ("ATOLL_NODE_ID", "1")];
        load_with(args, &image).map(|config| config.data)
    };
    let with_file = ["--config", file.to_str().unwrap()];
    assert_eq!(data(&[]).unwrap(), default);
    assert!(data(&with_file).unwrap().ends_with("own"));
    for used in [&trial, &default] {
        std::fs::create_dir(used).unwrap();
        std::fs::write(used.join("IDENTITY"), "").unwrap();
        assert!(data(&with_file).unwrap_err().contains("would start empty"));
        assert_eq!(data(&[]).is_ok(), used == &default);
        assert!(data(&["--data", used.to_str().unwrap()]).is_ok());
    }
}

#[test]
fn every_setting_rejects_invalid_values() {
    const NONSENSE: [&str; 6] =
        ["", "-1", "no such thing", "99999999999999999999", "1=1=1", "64 parsecs"];
    for setting in SETTINGS {
        let mut config = NodeConfig::default();
        let refused: Vec<&str> =
            NONSENSE.into_iter().filter(|v| (setting.set)(&mut config, v).is_err()).collect();
        if setting.allowed == "any text" {
            assert!(refused.is_empty(), "{} refuses {refused:?}", setting.name);
            continue;
        }
        assert!(!refused.is_empty(), "{} takes anything", setting.name);
        let flag = format!("--{}", setting.name.replace('_', "-"));
        let needed: Vec<&str> =
            NEEDED.chunks(2).filter(|pair| pair[0] != flag).flatten().copied().collect();
        let variable = format!("ATOLL_{}", setting.name.to_uppercase());
        for value in refused {
            let error = load_with(&needed, &[(&variable, value)]).unwrap_err();
            for words in
                [setting.name, &format!("{value:?}"), "from the environment", setting.allowed]
            {
                assert!(error.contains(words), "{}: {words} is missing in: {error}", setting.name);
            }
        }
    }
}

#[test]
fn usual_spellings_are_accepted_or_refused_with_the_cause() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let load = |text: &str| {
        let wide = format!("\u{feff}{text}").replace('\n', "\r\n");
        std::fs::write(&file, wide.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>())
            .unwrap();
        let args = [&NEEDED[..], &["--config", file.path().to_str().unwrap()]].concat();
        load_with(&args, &[("ATOLL_ZONE", "a\r")])
    };
    let config = load(
        "Log-Level = 'WARNING, mio, atoll_node = Debug'\njob_folders = ['/a', '/b']\n\
         job_programs = 'Yes'\nlisten = 7000\nlog_format = 'JSON'",
    );
    let config = config.unwrap();
    assert_eq!((&*config.log_level, &*config.zone), ("warn,mio,atoll_node=debug", "a"));
    assert_eq!(config.job_folders, [Path::new("/a"), Path::new("/b")]);
    assert_eq!((config.job_programs, &*config.listen), (true, "127.0.0.1:7000"));
    assert_eq!(config.log_format, LogFormat::Json);
    for (text, cause) in [
        ("log_level = 'verbose'", "\"verbose\" names no level"),
        ("listen = 'http://localhost:1'", "an address has no http://"),
        ("zone = ['a']", "zone takes no array"),
        ("[node]\nzone = 'a'", "the file has no sections"),
        ("job_slots = 1\njob-slots = 2", "job_slots is given twice"),
    ] {
        let error = load(text).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn a_bootstrap_list_is_the_same_in_any_order() {
    let a: Bootstrap = "2=b:7400/7401, 1=a:7400/7401/7402,3=[::1]:1/2".parse().unwrap();
    let b: Bootstrap = "1=a:7400/7401/7402,3=[::1]:1/2,2=b:7400/7401".parse().unwrap();
    assert_eq!(a, b);
    assert_eq!(a.to_string(), "1=a:7400/7401/7402,2=b:7400/7401,3=[::1]:1/2");
    assert_eq!(a.cluster_id("atoll"), b.cluster_id("atoll"));
    assert_ne!(a.cluster_id("atoll"), a.cluster_id("other"));
    assert_eq!(a.members[2].peer, "[::1]:2");
    for bad in
        ["1", "1=", "1=7400", "1=a:1", "0=a:1/2", "1=a:1/2,1=b:1/2", "1=a:1/x", "1=a:1/2/3/4"]
    {
        assert!(bad.parse::<Bootstrap>().is_err(), "{bad} was accepted");
    }
    for bad in ["1=a 2=b", "1=a;2=b", "1=[]", "1=[a]"] {
        assert!(bad.parse::<Bootstrap>().is_err(), "{bad} was accepted");
    }
}

/// `ATOLL_GOLDEN=write` regenerates `docs/configuration.md`.
#[test]
fn documentation_matches_the_table() {
    let mut text = String::from(
        "# Configuration of a node\n\n\
         Generated from the table in `crates/runtime/src/config/table.rs`; change it there and run\n\
         `ATOLL_GOLDEN=write cargo test -p atoll-runtime config`.\n\n\
         A setting comes from, in this order: its flag (`--peer-listen`), its variable\n\
         (`ATOLL_PEER_LISTEN`), its key in `atoll.toml` or the file named by `--config` or\n\
         `ATOLL_CONFIG` (`peer_listen = \"...\"`), its default. An empty variable does not override \
         the file. Sizes are written as `64MiB`, \
         times as\n\
         `200ms`, `10s`, `5m`; `1.5Gi`, `1m30s` and `5 minutes` work too. In the file, a\n\
         list may be an array, and a key may be spelled like its flag. An unknown key or\n\
         `ATOLL_` variable is refused, except those of clients and of Kubernetes's services.\n\n\
         | setting | default | allowed | description |\n|---|---|---|---|\n",
    );
    for s in SETTINGS {
        let default = match s.default {
            None => "required".to_owned(),
            Some("") => "empty".to_owned(),
            Some(default) => format!("`{default}`"),
        };
        writeln!(text, "| `{}` | {default} | {} | {} |", s.name, s.allowed, s.about).unwrap();
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    if std::env::var("ATOLL_GOLDEN").is_ok_and(|v| v == "write") {
        std::fs::write(&path, &text).unwrap();
    }
    assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
}
