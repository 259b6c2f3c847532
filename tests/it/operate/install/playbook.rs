//! Installing as playbooks install k3s: by its variables and files, and with its names afterwards.

use super::SYSTEMCTL;
use crate::support::machine::{Machine, difference, fails};
use crate::support::run;

const KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
/// What a playbook writes before it runs the installer, and one option of our own.
const FILES: &str = "mkdir -p /etc/rancher/k3s/config.yaml.d /etc/sampan && cd /etc/rancher/k3s && \
    printf 'tls-san: file.test\\nwrite-kubeconfig-mode: 644\\n' >config.yaml && \
    echo 'disable-agent: true' >config.yaml.d/10-role.yaml && \
    echo 'write-kubeconfig-mode: 640' >/etc/sampan/config.yaml";

#[test]
fn a_playbook_installs_uses_and_removes_a_server_by_the_names_of_k3s() {
    let machine = Machine::new("playbook");
    machine.hide("kubectl");
    machine.shell("mkdir -p /run/systemd/system");
    let systemctl = SYSTEMCTL.replace(" sampan\")", " k3s\")");
    machine.fake("systemctl", &systemctl);
    machine.fake("journalctl", "cat /var/log/journal.txt");
    machine.fake("real-kubectl", "echo $KUBECONFIG $*");
    machine.calls();
    machine.shell(FILES);
    let before = machine.picture();
    let data_dir = &machine.data_dir;
    let install = || {
        let mut command = machine.install(&[]);
        let options = format!("--data-dir {data_dir} --tls-san 'flag.test'");
        command.env("INSTALL_K3S_EXEC", options);
        command.env("SAMPAN_KUBECTL_BINARY", "/usr/local/bin/real-kubectl");
        command
    };

    machine.shell("mkdir -p /var/lib/rancher/k3s/server/db");
    let told = fails(&mut install());
    assert!(told.contains("`sampan migrate`"), "{told}");
    machine.shell("rm -r /var/lib/rancher");
    assert_eq!(difference(&before, &machine.picture()), [""; 0]);

    // The token and a line of the owner's arrive between the installation and the start.
    run(install().env("INSTALL_K3S_SKIP_START", "true"));
    machine.shell(
        "echo K3S_TOKEN=of-the-playbook >>/etc/systemd/system/k3s.service.env && \
         echo 'SAMPAN_LOG = info # mine' >>/etc/sampan/sampan.env",
    );
    machine.calls();
    run(&mut install());
    let start = [
        "systemctl daemon-reload",
        "systemctl enable --quiet k3s",
        "systemctl restart --no-block k3s",
    ];
    assert_eq!(machine.calls(), start);
    let variables = machine.shell("cat /etc/sampan/sampan.env");
    assert!(
        variables.contains("# mine\nSAMPAN_LOG=\"info\""),
        "{variables}"
    );

    // systemd refuses to enable an alias.
    machine.shell(
        "mkdir -p /run/root/etc/systemd/system && cp -a /etc/systemd/system/k3s.service /etc/systemd/system/sampan.service \
         /run/root/etc/systemd/system && /usr/bin/systemctl --root=/run/root enable k3s && rm -r /run/root",
    );
    for name in ["file.test", "flag.test"] {
        machine.shell(&format!(
            "curl -s --cacert {data_dir}/server/tls/server-ca.crt --resolve {name}:6443:127.0.0.1 https://{name}:6443/readyz"
        ));
    }
    for (line, expected) in [
        ("stat -L -c %a /etc/rancher/k3s/k3s.yaml", "640"),
        ("stat -c %a /var/lib/rancher/k3s/server/manifests", "700"),
        (
            "cut -d: -f4 /var/lib/rancher/k3s/server/node-token",
            "of-the-playbook",
        ),
        ("k3s --version | cut -c1-15", "k3s version v1."),
        ("k3s kubectl get nodes", "/etc/sampan/sampan.yaml get nodes"),
        ("kubectl get nodes", "/etc/sampan/sampan.yaml get nodes"),
        (
            "grep -c '^.TH sampan' /usr/local/share/man/man1/sampan.1",
            "1",
        ),
        (
            "bash -c '. /usr/local/share/bash-completion/completions/sampan.bash; complete -p sampan' | grep -o _sampan",
            "_sampan",
        ),
    ] {
        let printed = machine.shell(&format!("unset KUBECONFIG; {line}"));
        assert_eq!(printed.trim(), expected, "{line}");
    }

    // An alias that the owner has replaced is the owner's.
    machine.shell(&format!("rm {KUBECONFIG} && echo mine >{KUBECONFIG}"));
    machine.shell("k3s-uninstall.sh --purge --yes");
    machine.shell(&format!(
        "rm {KUBECONFIG} && rm -rf /var/log/journal.txt /var/lib/.kube /etc/sampan/sampan.yaml"
    ));
    assert_eq!(difference(&before, &machine.picture()), [""; 0]);
}

#[test]
fn an_agent_is_installed_before_it_has_its_token() {
    let machine = Machine::new("tokenless");
    let mut mistaken = machine.install(&["agent", "--server=https://10.97.0.2:6443"]);
    run(mistaken.env("INSTALL_K3S_SKIP_START", "true"));
    machine.shell("test -e /var/lib/sampan/k3s-mode");

    // The variable replaces the stored flag, which would win over it.
    let mut install = machine.install(&[]);
    install.env("K3S_URL", "https://10.97.0.1:6443");
    install.env("K3S_DATA_DIR", &machine.data_dir);
    run(install.env("INSTALL_K3S_SKIP_START", "true"));
    assert_eq!(machine.shell("cat /etc/sampan/arguments"), "agent\n");
    machine.shell("test ! -e /var/lib/sampan");

    let told = fails(&mut machine.sampan(&["agent", "--check"]));
    assert!(told.contains("no token was given"), "{told}");
    machine.shell("echo K3S_TOKEN=late >>/etc/rancher/k3s/k3s-agent.env");
    run(&mut machine.sampan(&["agent", "--check"]));

    // k3s's unit loads this file too. A node of an older release only names it, and no broken line stops an installed one.
    machine.shell(
        "mkdir -p /etc/default && printf '# K\\374che\\nK3S_KUBECONFIG_MODE=\"6\\nK3S_CONFIG_FILE=/absent\\n' >/etc/default/k3s-agent",
    );
    let told = fails(&mut machine.sampan(&["agent", "--check"]));
    assert!(told.contains("/absent"), "{told}");
    let told = machine.shell("rm /etc/sampan/k3s-environment && sampan agent --check 2>&1");
    for part in [
        "line 2 of /etc/default/k3s-agent",
        "ignoring K3S_CONFIG_FILE in /etc/default/k3s-agent",
    ] {
        assert!(told.contains(part), "{told}");
    }
    machine
        .shell("k3s-agent-uninstall.sh --yes && test ! -e /etc/rancher -a ! -e /var/lib/rancher");
}

#[test]
fn the_installer_succeeds_before_the_owners_cni_plugin_is_there() {
    let machine = Machine::new("cni");
    machine.hide("kubectl");
    machine.shell("rm -rf /etc/cni/net.d");
    let data = format!("--data-dir={}", machine.data_dir);
    let options = [&data, "--flannel-backend=none", "--disable-network-policy"];
    let mut install = machine.install(&options);
    install.env("INSTALL_K3S_EXEC", "");
    let said = run(install.env("CONTAINERD_HTTPS_PROXY", "http://127.0.0.1:9"));
    let proxies = machine.shell(&format!(
        "for file in /run/sampan.pid $(find {}/agent /run/sampan -name containerd.pid); do \
         tr '\\0' '\\n' </proc/$(cat $file)/environ | grep -cE '^(HTTPS_PROXY=http://127|NO_PROXY=.*10.43)'; done; true",
        machine.data_dir
    ));
    assert_eq!(proxies, "0\n2\n", "only containerd has the proxy");
    assert!(
        said.contains("once you have installed a CNI plugin"),
        "{said}"
    );
    assert!(
        said.contains("kubectl is not installed") && !said.contains("sampan kubectl get"),
        "{said}"
    );
    let told = fails(&mut machine.sampan(&["status"]));
    assert!(told.contains("node of this machine is not ready"), "{told}");
}
