//! How k3s is started: the arguments and variables of its systemd unit or OpenRC script.
//!
//! The running process cannot say: k3s overwrites its command line.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use sampan_config::Role;
use sampan_installer::Manager;
use sampan_installer::arguments::parse_role;
use sampan_installer::environment::{self, Variables};

use crate::Error;
use crate::files::{entries, name_of, read_optional};

/// The first has precedence.
const UNIT_DIRS: [&str; 4] = [
    "etc/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
];

#[derive(Debug, Clone)]
pub struct Service {
    /// `None` if k3s is started in a way that we do not know.
    pub(crate) manager: Manager,
    pub(crate) name: String,
    pub(crate) executable: PathBuf,
    pub(crate) role: Role,
    /// After the role.
    pub(crate) arguments: Vec<String>,
    pub(crate) variables: Variables,
}

impl Service {
    /// `root` is `/` except in tests.
    pub(crate) fn find(root: &Path) -> Result<Self, Error> {
        let mut found = BTreeMap::new();
        let scripts = [("etc/init.d", "", Manager::OpenRc)].into_iter();
        let units = UNIT_DIRS
            .iter()
            .rev()
            .map(|dir| (*dir, ".service", Manager::Systemd));
        for (dir, suffix, manager) in scripts.chain(units) {
            for path in entries(&root.join(dir))? {
                let name = name_of(&path).strip_suffix(suffix).map(str::to_owned);
                if let Some(name) =
                    name.filter(|name| name.starts_with("k3s") && !name.contains('.'))
                {
                    found.insert(name, (manager, path));
                }
            }
        }
        let mut services = Vec::new();
        for (name, (manager, path)) in &found {
            let (words, variables) = match manager {
                Manager::Systemd => read_unit(root, path)?,
                _ => read_script(root, name, path)?,
            };
            services.extend(Self::of(*manager, name, &words, variables));
        }
        if services.len() > 1 && services.iter().any(|one| one.is_enabled(root)) {
            services.retain(|one| one.is_enabled(root));
        }
        if services.len() > 1 {
            let names = Vec::from_iter(services.into_iter().map(|one| one.name));
            return Err(Error::SeveralServices(names.join(", ")));
        }
        // Other services of such a name, like a backup job, are the user's.
        match (services.pop(), found.remove("k3s")) {
            (Some(service), _) => Ok(service),
            (None, Some((_, path))) => Err(Error::NoCommand(path)),
            (None, None) => Ok(Self::unknown()),
        }
    }

    pub(crate) fn unknown() -> Self {
        Self {
            manager: Manager::None,
            name: "k3s".to_owned(),
            executable: "/usr/local/bin/k3s".into(),
            role: Role::Server,
            arguments: Vec::new(),
            variables: Variables::new(),
        }
    }

    fn of(manager: Manager, name: &str, words: &[String], variables: Variables) -> Option<Self> {
        let (executable, rest) = words.split_first()?;
        // Global flags, like --debug, may come first.
        let (at, role) = rest
            .iter()
            .enumerate()
            .find_map(|(at, word)| Some((at, parse_role(word)?)))?;
        Some(Self {
            manager,
            name: name.to_owned(),
            executable: executable.into(),
            role,
            arguments: [&rest[..at], &rest[at + 1..]].concat(),
            variables,
        })
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "it only chooses among several services, and the report names the choice"
    )]
    fn is_enabled(&self, root: &Path) -> bool {
        let link = match self.manager {
            Manager::Systemd => format!(
                "etc/systemd/system/multi-user.target.wants/{}.service",
                self.name
            ),
            _ => format!("etc/runlevels/default/{}", self.name),
        };
        root.join(link).is_symlink()
    }
}

fn read_unit(root: &Path, unit: &Path) -> Result<(Vec<String>, Variables), Error> {
    let mut drop_ins = BTreeMap::new();
    for dir in UNIT_DIRS.iter().rev() {
        let files = entries(&root.join(dir).join(format!("{}.d", name_of(unit))))?;
        drop_ins.extend(files.into_iter().map(|path| (name_of(&path), path)));
    }
    drop_ins.retain(|name, _| name.ends_with(".conf"));
    let (mut command, mut variables, mut files) = (Vec::new(), Variables::new(), Vec::new());
    for path in [unit.to_owned()].into_iter().chain(drop_ins.into_values()) {
        for line in logical_lines(&read_optional(&path)?) {
            match line
                .split_once('=')
                .map(|(key, value)| (key.trim(), value.trim()))
            {
                Some(("ExecStart", value)) => command = words(&value.replace("%%", "%")),
                Some(("Environment", "")) => variables.clear(),
                Some(("Environment", value)) => {
                    let words = words(value);
                    let pairs = words.iter().filter_map(|word| word.split_once('='));
                    variables.extend(pairs.map(|(name, value)| (name.into(), value.into())));
                }
                Some(("EnvironmentFile", "")) => files.clear(),
                Some(("EnvironmentFile", value)) => {
                    let name = name_of(&unit.with_extension(""));
                    files.push(value.trim_start_matches(['-', '/']).replace("%N", &name));
                }
                _ => {}
            }
        }
    }
    for file in files {
        variables.extend(environment::parse(&read_optional(&root.join(file))?));
    }
    Ok((expanded(command, &variables), variables))
}

fn read_script(root: &Path, name: &str, script: &Path) -> Result<(Vec<String>, Variables), Error> {
    let mut variables = Variables::new();
    for file in [
        "etc/environment".to_owned(),
        format!("etc/rancher/k3s/{name}.env"),
        format!("etc/conf.d/{name}"),
    ] {
        variables.extend(environment::parse(&read_optional(&root.join(file))?));
    }
    let text = read_optional(script)?;
    let value = |name: &str| {
        let (_, rest) = text.split_once(&format!("\n{name}="))?;
        words(rest).into_iter().next()
    };
    let line = format!(
        "{} {}",
        value("command").unwrap_or_default(),
        value("command_args").unwrap_or_default()
    );
    let mut command = words(&line);
    command.retain(|word| !word.trim_start_matches('2').starts_with('>'));
    Ok((expanded(command, &variables), variables))
}

/// Without comments, which may stand between continued lines.
fn logical_lines(text: &str) -> Vec<String> {
    let (mut lines, mut open) = (Vec::new(), String::new());
    for line in text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']))
    {
        match line.strip_suffix('\\') {
            Some(start) => open.extend([start, " "]),
            None => lines.push(std::mem::take(&mut open) + line),
        }
    }
    lines.push(open);
    lines
}

/// Splits by the quoting that systemd and `sh` have in common.
fn words(text: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (letter, quote) {
            ('\\', None | Some('"')) => {
                if let Some(next) = letters.next().filter(|next| *next != '\n') {
                    word.get_or_insert_default().push(next);
                }
            }
            ('"' | '\'', None) => {
                quote = Some(letter);
                word.get_or_insert_default();
            }
            (_, Some(open)) if letter == open => quote = None,
            (_, None) if letter.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    words.extend(word);
    words
}

/// As systemd does: `$NAME` alone becomes any number of words, and `${NAME}` a part of one.
fn expanded(command: Vec<String>, variables: &Variables) -> Vec<String> {
    let value = |name: &str| variables.get(name).map_or("", String::as_str);
    let is_name = |name: &&str| {
        name.chars()
            .all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
    };
    let within = |word: &str| {
        let mut pieces = word.split("${");
        let start = pieces.next().unwrap_or_default().to_owned();
        pieces.fold(start, |done, piece| match piece.split_once('}') {
            Some((name, rest)) => done + value(name) + rest,
            None => done + "${" + piece,
        })
    };
    let each = command
        .iter()
        .flat_map(|word| match word.strip_prefix('$').filter(is_name) {
            Some(name) => words(value(name)),
            None => vec![word.split("$$").map(within).collect::<Vec<_>>().join("$")],
        });
    each.collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::files::testing::Tree;

    const UNIT: &str = "etc/systemd/system/k3s.service";

    #[test]
    fn a_unit_is_read_with_its_drop_ins_and_environment_files() {
        let tree = Tree::new("unit");
        let unit = "\u{feff}[Service]\r\nEnvironmentFile=-/etc/default/%N\r\nEnvironmentFile=-/etc/systemd/system/k3s.service.env\r\n\
            ExecStartPre=-/sbin/modprobe overlay\r\nExecStart=/opt/bin/k3s \\\r\n    server \\\r\n\t'--disable' \\\r\n\
            # '--docker' \\\r\n\t'traefik' \\\r\n\t'--kubelet-arg=eviction-hard=nodefs.available<5%%' \\\r\n\r\nRestart=always\r\n";
        tree.write(UNIT, unit);
        tree.write("etc/systemd/system/k3s.service.env", "K3S_TOKEN='a b'\n");
        tree.write(
            "etc/default/k3s",
            "MORE=--debug --tls-san x\nK3S_TOKEN=old\n",
        );
        tree.write(
            "etc/systemd/system/k3s-backup.service",
            "[Service]\nExecStart=/bin/backup\n",
        );
        let service = Service::find(&tree.0).unwrap();
        assert_eq!(
            service.arguments,
            [
                "--disable",
                "traefik",
                "--kubelet-arg=eviction-hard=nodefs.available<5%"
            ]
        );
        assert_eq!(
            (&*service.variables["K3S_TOKEN"], service.manager),
            ("a b", Manager::Systemd)
        );
        assert_eq!(service.executable, Path::new("/opt/bin/k3s"));

        let drop_in = "[Service]\nEnvironment=\"NAME=pi 1\"\nExecStart=\nExecStart=/k3s agent $MORE $NONE --node-name=${NAME} -t $$a\n";
        tree.write("etc/systemd/system/k3s.service.d/override.conf", drop_in);
        let service = Service::find(&tree.0).unwrap();
        assert_eq!(service.role, Role::Agent);
        assert_eq!(
            service.arguments,
            ["--debug", "--tls-san", "x", "--node-name=pi 1", "-t", "$a"]
        );
    }

    #[test]
    fn an_openrc_script_is_read() {
        let tree = Tree::new("openrc");
        let script = "#!/sbin/openrc-run\nname=k3s-agent\ncommand=\"/usr/local/bin/k3s\"\n\
            command_args=\"agent \\\n\t'--node-label' \\\n\t'a=b c' \\\n\n    >>/var/log/k3s.log 2>&1\"\n\noutput_log=x\n";
        tree.write("etc/init.d/k3s-agent", script);
        tree.write("etc/rancher/k3s/k3s-agent.env", "K3S_URL=https://a:6443\n");
        let service = Service::find(&tree.0).unwrap();
        assert_eq!(
            (service.manager, service.role),
            (Manager::OpenRc, Role::Agent)
        );
        assert_eq!(service.arguments, ["--node-label", "a=b c"]);
        assert_eq!(service.variables["K3S_URL"], "https://a:6443");
    }

    #[test]
    fn no_service_is_guessed_at() {
        let tree = Tree::new("several");
        assert_eq!(Service::find(&tree.0).unwrap().manager, Manager::None);
        tree.write(UNIT, "[Service]\nExecStart=/root/start.sh\n");
        assert!(matches!(Service::find(&tree.0), Err(Error::NoCommand(_))));
        tree.write(UNIT, "ExecStart=/k3s server\n");
        tree.write(
            "etc/systemd/system/k3s-agent.service",
            "ExecStart=/k3s agent\n",
        );
        assert!(matches!(
            Service::find(&tree.0),
            Err(Error::SeveralServices(_))
        ));
        tree.link(
            "etc/systemd/system/multi-user.target.wants/k3s-agent.service",
            "../k3s-agent.service",
        );
        assert_eq!(Service::find(&tree.0).unwrap().name, "k3s-agent");
    }
}
