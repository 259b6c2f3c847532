//! Every subcommand: how it is run on the editor's objects, or why it is not.

/// `NS` is the editor's namespace. Without `--yes` and a terminal, a command prints its plan and changes nothing.
pub const READERS: &[&str] = &[
    "status",
    "status -o json",
    "check",
    "why",
    "why -o json",
    "why photos",
    "why blog -n NS",
    "why http://blog.local/",
    "node list",
    "image list",
    "image remove sampan.test/web:1",
    "certificate check",
    "certificate adopt --dry-run",
    "notify list",
    "replaced",
    "backup now",
    "undo deployment/photos -n NS",
    "app list",
    "app list -o wide",
    "app list -o json",
    "app updates",
    "app logs blog -n NS",
    "app backup blog -n NS",
    "app snapshots NS -n NS",
    "app restore blog -n NS",
    "app restore fotos",
    "app move blog -n NS --to a",
    "app remove blog -n NS",
    "app remove NS -n NS",
    "volume list",
    "volume list -o json",
    "volume backup sampan -n NS",
    "volume snapshots app -n NS",
    "volume files app -n NS",
    "volume restore app -n NS",
    "volume trash",
    "volume unclaimed",
    "volume move sampan -n NS --to a",
    "volume convert app -n NS --to replicated",
    "volume promote app -n NS --node a",
    "compose list",
    "compose up -d",
    "compose -p NS ps --all",
    // A log is the program's own output, and is passed on as it is.
    "compose -p NS logs --tail 0",
    "compose -p NS exec next true",
    "compose -p NS restore",
    "compose -p NS down --volumes",
    // These change the editor's objects, so they come last.
    "compose -p NS stop",
    "compose -p NS start absent",
    "compose -p NS restart absent",
    "app restart absent -n NS",
];

/// Like [`READERS`], for the long form only: each takes a second or more.
pub const SLOW_READERS: &[&str] = &[
    "inspect -o bundle.tar.gz",
    "backup list",
    "restore -n NS",
    "app restore NS -n NS",
    "app undo blog -n NS",
    "volume restore absent -n NS",
    "compose -p NS undo",
];

/// What the owner reads about their own apps. The editor's objects change none of it.
pub const OWN_APPS: &[&str] = &[
    "app list -n photos",
    "app list -n default",
    "app remove photos -n photos",
    "volume list -n photos",
    "compose ps",
    // On a busy machine, the kubelet would miss the default timeout, and the verdict would say so.
    "why photos -n photos --timeout=60s",
    "why wiki -n default --timeout=60s",
];

/// A name stands for its subcommands too.
#[rustfmt::skip]
const OTHERS: &[&str] = &[
    // The test reads its pages.
    "dashboard",
    // They read the owner's files, or the machine and its credentials.
    "compose config", "compose convert", "compose build", "compose pull", "compose run", "image import", "install", "token", "member",
    "kubeconfig", "secrets-encrypt", "certificate home-ca", "certificate rotate-ca", "certificate rotate-home-ca", "node revoke",
    "node reboot-window", "notify add", "notify test", "notify remove", "notify log-lines", "notify updates", "completion", "version",
    // They work on whole repositories and archives.
    "backup setup", "backup offsite", "backup check", "backup verify", "backup prune", "backup rehearse",
    // They start, stop or replace the machine's service, or the machine.
    "server", "agent", "scratch", "upgrade", "migrate", "stop-all", "uninstall", "node reboot",
    // Other people's programs.
    "kubectl", "ctr", "crictl",
];

#[test]
fn no_subcommand_is_forgotten() {
    let is_below = |line: &str, name: &str| format!("{line} ").starts_with(&format!("{name} "));
    let root = sampan_cli::command();
    let mut next = Vec::from_iter(
        root.get_subcommands()
            .map(|command| (String::new(), command)),
    );
    let mut names = Vec::new();
    while let Some((parent, command)) = next.pop() {
        let name = format!("{parent}{}", command.get_name());
        if command.is_hide_set() {
            continue;
        }
        let mut readers = READERS
            .iter()
            .chain(SLOW_READERS)
            .map(|line| line.replace(" -p NS", ""));
        assert!(
            readers.any(|line| is_below(&line, &name))
                || OTHERS.iter().any(|other| is_below(&name, other)),
            "add `{name}` to READERS, or to OTHERS if it reads nothing that an editor can write"
        );
        next.extend(
            command
                .get_subcommands()
                .map(|inner| (format!("{name} "), inner)),
        );
        names.push(name);
    }
    for other in OTHERS {
        assert!(
            names.iter().any(|name| name == other),
            "`{other}` is no subcommand"
        );
    }
}
