//! `cairn store add`: creates or opens a backup store, and gives it to this host's mover.
//!
//! The configuration changes only after the store has been opened with its key, so a failed command leaves no section
//! that does not work. Every step can be repeated, so an interrupted command can be run again.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use cairn_api::limits::STORES_MAX;
use cairn_cli::config::{Config, KeySection, Span, StoreSection};
use cairn_client::accounts::{group_id, user_id};
use cairn_meta::state::backups::check_store_name;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use cairn_proto::units::ByteSize;
use cairn_stores::{Addressing, Remote};
use cairn_trust::{atomic_file, secret_file};
use clap::Args;
use serde_json::json;

use super::checks::has_permission;
use super::host::{Host, Service, systemctl};
use super::mover::{MoverHost, plan_mover, start_mover};
use crate::args::Global;
use crate::commands::block_on;
use crate::commands::store::confirm_copy;
use crate::output;

const DROP_IN_DIR: &str = "/etc/systemd/system/cairn-mover.service.d";
/// Directories that `ProtectHome` and `PrivateTmp` hide from the mover's unit.
const HIDDEN_DIRS: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// Create a backup store or use an existing one, and configure this host's mover for it
#[derive(Args, Debug)]
#[command(after_help = "\
Creates the key and the store, adds both to the configuration, grants the mover access, and reloads it. On a metadata
host that has no mover yet, it also starts one. For a store that exists already, pass a copy of its key with --key.

Examples:
  cairn store add nas file:///mnt/nas/cairn
  cairn store add s3 s3://backups/site-a --region eu-central-1 --secret-file s3.secret
  cairn store add nas file:///mnt/nas/cairn --key backup.kek")]
pub(crate) struct AddStore {
    /// Name of the store; use the same name on each mover
    name: String,
    /// Store URL: `s3://BUCKET/PREFIX` or `file:///PATH`
    url: String,
    /// File with the key-encryption key, which is copied [default: the configured key, or a new one]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Name of the key-encryption key in the configuration
    #[arg(long, value_name = "NAME", default_value = "backup")]
    kek: String,
    /// S3 endpoint URL [default: AWS]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// S3 region of the bucket [default: us-east-1]
    #[arg(long)]
    region: Option<String>,
    /// Place of the bucket's name in a request: path, or virtual for the host name [default: depends on the provider]
    #[arg(long, value_name = "STYLE")]
    addressing: Option<Addressing>,
    /// CA certificates for verifying the S3 server, which are copied [default: the system's CA certificates]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// File with the S3 access key, which is copied [default: the AWS_… environment variables, which are saved, or the
    /// instance role]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Bandwidth limit in bytes per second [default: unlimited]
    #[arg(long, value_name = "SIZE")]
    rate: Option<ByteSize>,
    /// Size that the backups must stay below, such as the bucket's quota; the cluster warns at 85 % of it
    #[arg(long, value_name = "SIZE")]
    capacity: Option<ByteSize>,
    /// Time for which the objects of a deleted backup are kept [default: 3d]
    #[arg(long, value_name = "TIME")]
    grace: Option<Span>,
    /// Time for which a backup can't be destroyed; needs a bucket with object lock
    #[arg(long, value_name = "TIME")]
    lock: Option<Span>,
    /// Use neither systemd nor root, on a host that was set up with the same option
    #[arg(long, value_name = "DIR")]
    prefix: Option<PathBuf>,
    /// Do not prompt to confirm that you will keep a copy of the key outside the cluster
    #[arg(long, short)]
    yes: bool,
}

/// A file that the command puts next to the configuration.
struct NewFile {
    name: String,
    text: String,
}

/// The state of one `cairn store add`.
struct Addition<'a> {
    args: &'a AddStore,
    host: Host,
    /// Path of the configuration file.
    path: PathBuf,
    /// The configuration before the command.
    config: Config,
}

pub(crate) fn add_store(global: &Global, args: &AddStore) -> Result<(), Failure> {
    check_store_name(&args.name).map_err(|refusal| Failure::usage(refusal.message))?;
    // Both names become parts of file names.
    check_store_name(&args.kek)
        .map_err(|refusal| Failure::usage(refusal.message.replace(" store name", " KEK name")))?;
    let (addition, is_set_up) = Addition::find(global, args)?;
    let _lock = is_set_up.then(|| addition.host.lock()).transpose()?;
    let needs_mover = is_set_up && addition.config.mover.is_none();
    let plan_mover = || plan_mover(global, args.prefix.as_deref());
    // Fail before the first change if this host can't get a mover.
    needs_mover.then(plan_mover).transpose()?;
    let files = addition.access_files()?;
    let section = addition.section(&files);
    addition.check(&section)?;
    let (key, key_file) = addition.key()?;
    let (id, is_new) = block_on(addition.open_or_create(key_file.as_deref()))?;
    addition.install(&files, key_file.as_deref())?;
    addition.append_sections(section, key)?;
    addition.allow_writes()?;
    match needs_mover {
        true => block_on(start_mover(plan_mover()?))?,
        false => addition.reload_mover()?,
    }
    let result = json!({
        "name": args.name,
        "id": id,
        "url": args.url,
        "kek": args.kek,
        "key_file": key_file,
        "created": is_new,
    });
    output::show(global.json, &result, || addition.summary(is_new, key_file.as_deref()))
}

impl<'a> Addition<'a> {
    /// Finds the configuration file. Also returns whether it belongs to a host that `cairn setup` manages.
    fn find(global: &Global, args: &'a AddStore) -> Result<(Addition<'a>, bool), Failure> {
        let MoverHost {
            host,
            config,
            is_set_up,
        } = MoverHost::find(global, args.prefix.as_deref())?;
        let path = config.path.clone().ok_or_else(|| {
            Failure::usage("this host has no configuration file")
                .hint("Set the host up with `cairn setup`, or pass the mover's configuration file with --config.")
        })?;
        let addition = Addition {
            args,
            host,
            path,
            config,
        };
        Ok((addition, is_set_up))
    }

    fn beside(&self, name: &str) -> PathBuf {
        self.path.with_file_name(name)
    }

    /// Reads the bucket's secret and certificates. The mover gets copies, because it can read neither root's files nor
    /// this command's environment.
    fn access_files(&self) -> Result<[Option<NewFile>; 2], Failure> {
        let args = self.args;
        let variable = |name: &str| std::env::var(name).ok().map(|value| format!("{name}={value}\n"));
        let secret = match &args.secret_file {
            Some(path) => Some(read_secret(path)?),
            None if args.url.starts_with("s3:") => variable("AWS_ACCESS_KEY_ID").map(|id| {
                let rest = ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"].map(variable);
                id + &String::from_iter(rest.into_iter().flatten())
            }),
            None => None,
        };
        let read = |path: &PathBuf| {
            fs::read_to_string(path).map_err(|error| Failure::usage(format!("can't read {}: {error}", path.display())))
        };
        let certificates = args.ca_file.as_ref().map(read).transpose()?;
        Ok([(secret, "secret"), (certificates, "ca.pem")].map(|(text, extension)| {
            let name = format!("{}.{extension}", args.name);
            text.map(|text| NewFile { name, text })
        }))
    }

    fn section(&self, [secret, certificates]: &[Option<NewFile>; 2]) -> StoreSection {
        StoreSection {
            secret_file: secret.as_ref().map(|file| file.name.clone().into()),
            ca_file: certificates.as_ref().map(|file| file.name.clone().into()),
            ..self.given_section()
        }
    }

    /// Returns the store's section with the paths of the command line.
    fn given_section(&self) -> StoreSection {
        let args = self.args;
        StoreSection {
            url: args.url.clone(),
            endpoint: args.endpoint.clone(),
            region: args.region.clone(),
            addressing: args.addressing,
            ca_file: args.ca_file.clone(),
            secret_file: args.secret_file.clone(),
            kek: Some(args.kek.clone()),
            rate: args.rate,
            capacity: args.capacity,
            grace: args.grace,
            lock: args.lock,
            ..StoreSection::default()
        }
    }

    /// Checks, without changing anything, that the mover can use the store under this name.
    fn check(&self, section: &StoreSection) -> Result<(), Failure> {
        let name = &self.args.name;
        let resolved = StoreSection {
            secret_file: section.secret_file.as_ref().map(|file| self.path.with_file_name(file)),
            ca_file: section.ca_file.as_ref().map(|file| self.path.with_file_name(file)),
            ..section.clone()
        };
        let settings = resolved.settings()?;
        let is_configured = self.config.stores.contains_key(name);
        if is_configured && self.config.store(name)? != settings {
            let what = format!("store `{name}` is already configured with other settings");
            let hint = format!(
                "Choose another name, or edit [stores.{name}] in {}.",
                self.path.display()
            );
            return Err(Failure::new(FailureKind::Exists, what).hint(hint));
        }
        if !is_configured && self.config.stores.len() >= STORES_MAX {
            let what = format!("a mover supports at most {STORES_MAX} stores");
            return Err(Failure::new(FailureKind::Refused, what).hint("Remove a [stores.NAME] section first."));
        }
        let Some(dir) = settings.directory() else { return Ok(()) };
        if self.args.endpoint.is_some() || section.secret_file.is_some() || section.ca_file.is_some() {
            return Err(Failure::usage("a directory store takes no S3 options")
                .hint("Omit --endpoint, --secret-file and --ca-file."));
        }
        let is_hidden = HIDDEN_DIRS.iter().any(|hidden| dir.starts_with(hidden));
        let is_unquotable = dir
            .to_str()
            .is_none_or(|text| text.contains(|c: char| c.is_control() || "\"\\".contains(c)));
        if self.host.has_systemd && (is_hidden || is_unquotable) {
            return Err(
                Failure::usage(format!("the mover's unit can't use {}", quote_path(&dir)))
                    .hint("Choose a directory below /mnt or /srv, without quotes or backslashes in its path."),
            );
        }
        Ok(())
    }

    /// Returns the key's section if the configuration needs one, and the key's file unless a command supplies the key.
    fn key(&self) -> Result<(Option<KeySection>, Option<PathBuf>), Failure> {
        let kek = &self.args.kek;
        let name = format!("{kek}.kek");
        let (section, file) = match (self.config.keys.get(kek), &self.config.kek_dir) {
            (Some(configured), _) => (None, configured.file.clone()),
            (None, Some(dir)) => (None, Some(dir.join(name))),
            (None, None) => {
                let file = self.beside(&name);
                let section = KeySection {
                    file: Some(name.into()),
                    ..KeySection::default()
                };
                (Some(section), Some(file))
            }
        };
        if let Some(given) = &self.args.key {
            let given = read_secret(given)?;
            let is_other = match &file {
                Some(file) => file.exists() && read_secret(file)?.trim() != given.trim(),
                None => true,
            };
            if is_other {
                let what = format!("this host already has another key named `{kek}`");
                return Err(Failure::new(FailureKind::Exists, what).hint("Give the key another name with --kek."));
            }
        }
        Ok((section, file))
    }

    /// Opens the store, or creates it if the location is empty. Returns its id, and whether it is new.
    async fn open_or_create(&self, key_file: Option<&Path>) -> Result<(String, bool), Failure> {
        let args = self.args;
        let remote = Remote::new(self.given_section().settings()?);
        let keks = |file: Option<&Path>| {
            let mut config = self.config.clone();
            if let Some(file) = file {
                config.path = None;
                config.keys.entry(args.kek.clone()).or_default().file = Some(file.into());
            }
            config.keks()
        };
        let missing_key = key_file.filter(|file| !file.exists());
        // A configured store that seems absent may only be unmounted, and must not be created again (BK9).
        if self.config.stores.contains_key(&args.name) || remote.exists().await? {
            if missing_key.is_some() && args.key.is_none() {
                let what = format!("{} already holds a backup store, and this host lacks its key", args.url);
                return Err(Failure::new(FailureKind::Exists, what).hint("Pass a copy of the key with --key FILE."));
            }
            let keks = keks(args.key.as_deref().or(key_file));
            return Ok((remote.open(&keks, Default::default()).await?.id().to_string(), false));
        }
        // The key must be on disk before the store depends on it.
        match (missing_key, &args.key) {
            (Some(file), None) => {
                let prompt = format!(
                    "Backups can't be read without the new key {}. Will you keep a copy of it outside the cluster?",
                    file.display()
                );
                output::confirm(&prompt, args.yes)?;
                crate::commands::key::create(file)?;
            }
            _ => confirm_copy(&args.kek, args.yes)?,
        }
        if let Some(dir) = remote.settings().directory().filter(|_| self.host.has_systemd) {
            give_to_mover(&dir)?;
        }
        let store = remote.init(&keks(args.key.as_deref().or(key_file))).await?;
        Ok((store.id().to_string(), true))
    }

    /// Writes the files that the mover reads, and gives it access to the key.
    fn install(&self, files: &[Option<NewFile>; 2], key_file: Option<&Path>) -> Result<(), Failure> {
        let group = Service::Mover.unit();
        for file in files.iter().flatten() {
            self.host.write_secret(&self.beside(&file.name), &group, &file.text)?;
        }
        let Some(path) = key_file else { return Ok(()) };
        let source = match (fs::metadata(path), &self.args.key) {
            (Err(_), Some(given)) => given.as_path(),
            (Ok(found), _) if self.host.has_systemd && !has_permission(Service::Mover, "cairn", 0o4, &found) => {
                // Another service may depend on the file's group.
                if found.gid() != 0 {
                    let what = format!("{group} has no permission to read {}", path.display());
                    return Err(Failure::failed(what).hint("Give the store a key of its own with --kek NAME."));
                }
                path
            }
            _ => return Ok(()),
        };
        self.host.write_secret(path, &group, &read_secret(source)?)
    }

    /// Appends the sections that the configuration lacks, which keeps its comments.
    fn append_sections(&self, store: StoreSection, key: Option<KeySection>) -> Result<(), Failure> {
        let mut added = Config::default();
        added.keys.extend(key.map(|key| (self.args.kek.clone(), key)));
        if !self.config.stores.contains_key(&self.args.name) {
            added.stores.insert(self.args.name.clone(), store);
        }
        if added == Config::default() {
            return Ok(());
        }
        let unwritable = |error| Failure::unwritable(&self.path, &error);
        let path = self.path.canonicalize().map_err(unwritable)?;
        let common = Config::default().to_toml();
        let text = fs::read_to_string(&path).map_err(unwritable)? + "\n" + added.to_toml().trim_start_matches(&*common);
        // An inline table such as `stores = { … }` can't be extended.
        Config::parse(&path, &text)?;
        atomic_file::rewrite(&path, 0o644, &text).map_err(unwritable)
    }

    fn directory(&self) -> Result<Option<PathBuf>, Failure> {
        Ok(self.given_section().settings()?.directory())
    }

    /// Lets the mover's unit write to a directory store.
    fn allow_writes(&self) -> Result<(), Failure> {
        let Some(dir) = self.directory()?.filter(|_| self.host.has_systemd) else {
            return Ok(());
        };
        let path = Path::new(DROP_IN_DIR).join(format!("store-{}.conf", self.args.name));
        let escaped = dir.display().to_string().replace('%', "%%");
        let text = format!("[Service]\nReadWritePaths=\"-{escaped}\"\n");
        let written = fs::create_dir_all(DROP_IN_DIR).and_then(|()| atomic_file::write(&path, 0o644, &text));
        written.map_err(|error| Failure::unwritable(&path, &error))?;
        let reloaded = std::process::Command::new("systemctl").arg("daemon-reload").status();
        if !reloaded.is_ok_and(|status| status.success()) {
            return Err(Failure::failed("`systemctl daemon-reload` failed").hint("Run this command again."));
        }
        let is_writable =
            |found: fs::Metadata| has_permission(Service::Mover, "cairn", 0o7, &found) || found.mode() & 0o7 == 0o7;
        if fs::metadata(&dir).is_ok_and(is_writable) {
            return Ok(());
        }
        let dir = quote_path(dir);
        Err(Failure::failed(format!("cairn-mover has no permission to write to {dir}")).hint(format!(
            "Give cairn-mover the same user id on all movers' hosts, or run `chown -R cairn-mover: {dir}` if this is \
             the only one. Then run this command again."
        )))
    }

    fn reload_mover(&self) -> Result<(), Failure> {
        if !self.host.has_systemd {
            return Ok(());
        }
        // Only a restart applies `ReadWritePaths`. The mover's jobs resume afterwards.
        let verb = if self.directory()?.is_some() {
            "restart"
        } else {
            "reload-or-restart"
        };
        systemctl(&["enable"], Service::Mover)?;
        systemctl(&[verb], Service::Mover).map(drop)
    }

    fn summary(&self, is_new: bool, key_file: Option<&Path>) -> String {
        let AddStore { name, url, kek, .. } = self.args;
        let verb = if is_new { "created" } else { "added the existing" };
        let mut text = format!("{verb} backup store {name} at {url}, encrypted with key {kek}\n");
        if let Some(file) = key_file.filter(|_| is_new) {
            text += &format!(
                "Copy {} to a place outside the cluster now: the backups can't be read without it.\nOn other movers' \
                 hosts, run this command with --key and a copy of that file.\n",
                file.display()
            );
        }
        if !self.host.has_systemd {
            let path = self.path.display();
            text += &format!("Start a mover with the configuration {path}, or send SIGHUP to the one that uses it.\n");
        }
        text
    }
}

fn read_secret(path: &Path) -> Result<String, Failure> {
    Ok(String::from_utf8_lossy(&secret_file::read(path)?).into_owned())
}

/// Creates the directory of a new store, and makes the mover its owner. Leaves a directory with contents as it is.
fn give_to_mover(dir: &Path) -> Result<(), Failure> {
    let unwritable = |error| {
        Failure::unwritable(dir, &error).hint("Check that its parent is mounted, and that it is not a symbolic link.")
    };
    match fs::create_dir(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => return Err(unwritable(error)),
        _ => {}
    }
    // The file server could otherwise make root give any directory of this host to the mover.
    let opened = atomic_file::no_follow().read(true).open(dir).map_err(unwritable)?;
    if fs::read_dir(dir).map_err(unwritable)?.next().is_none() {
        let unit = Service::Mover.unit();
        let user = user_id(&unit).map_err(Failure::failed)?;
        let group = group_id(&unit).map_err(Failure::failed)?;
        // Some file servers assign owners themselves. The mover's access is checked afterwards.
        let _ = fchown(&opened, Some(user), Some(group));
    }
    Ok(())
}
