//! Accept rules for the Pod ranges in the `FORWARD` chain of iptables, whose policy Docker sets to `DROP`.
//!
//! An accept in a table of our own cannot override a drop in another table. The rules are appended,
//! so they replace only the policy: rules of the administrator, such as those in `DOCKER-USER`,
//! still come first. ufw and firewalld are left to their own commands. Only expressions that
//! iptables-nft generates itself are used, or it would refuse to list the table.

use ipnet::IpNet;
use sampan_host::change::current_namespace;
use sampan_host::{Change, Journal};
use sampan_netlink::Error;
use sampan_netlink::nft::build::{Field, in_network};
use sampan_netlink::nft::{
    Batch, ChainInfo, Command, Condition, Connection, Expr, Family, Rule, RuleInfo, Table, Verdict,
};

use super::packet::{ChainOutcome, Packet, Side};
use super::remedy::FirewallOwner;
use super::{Firewall, HOOK_FORWARD};
use crate::apply;
use crate::settings::family_of;

const TABLE: &str = "filter";
const COMMENT: &str = "sampan pod traffic";

pub(crate) fn is_ours(rule: &RuleInfo) -> bool {
    rule.comment.as_deref() == Some(COMMENT)
}

impl Firewall {
    /// The traffic that nothing but the policy of a plain `FORWARD` chain drops.
    fn missing_accept_rules(&self, cluster_cidrs: &[IpNet]) -> Vec<(ChainInfo, Side, IpNet)> {
        let is_plain = |chain: &&ChainInfo| {
            chain.drops
                && chain.hook == Some(HOOK_FORWARD)
                && FirewallOwner::of(chain, self) == FirewallOwner::Iptables
        };
        let mut missing = Vec::new();
        for chain in self.chains.iter().filter(is_plain) {
            for cidr in cluster_cidrs {
                let sides = [Side::Source, Side::Destination].into_iter();
                let open = sides.filter(|side| {
                    Packet::Pod(*side, *cidr).fate(chain, &self.rules) == ChainOutcome::Open
                });
                missing.extend(open.map(|side| (chain.clone(), side, *cidr)));
            }
        }
        missing
    }

    /// The firewall as it will be once the pod network has added its rules.
    #[must_use]
    pub fn with_accept_rules(mut self, cluster_cidrs: &[IpNet]) -> Self {
        for (chain, side, cidr) in self.missing_accept_rules(cluster_cidrs) {
            self.rules.push(RuleInfo {
                family: chain.family,
                table: chain.table,
                chain: chain.name,
                conditions: vec![match side {
                    Side::Source => Condition::Source(cidr),
                    Side::Destination => Condition::Destination(cidr),
                }],
                verdict: Some(Verdict::Accept),
                ..RuleInfo::default()
            });
        }
        self
    }
}

/// Adds the rules that are missing.
pub(crate) fn ensure(journal: &Journal, cluster_cidrs: &[IpNet]) -> Result<(), apply::Error> {
    let firewall = Firewall::read()?;
    let record = |family: Family| {
        journal.record(Change::NftRules {
            family: family.as_str().to_owned(),
            table: TABLE.to_owned(),
            comment: COMMENT.to_owned(),
            namespace: current_namespace(),
        })
    };
    // iptables-persistent restores our rules after a reboot, which the journal's entry does not outlive.
    let present = firewall.rules.iter().filter(|rule| is_ours(rule));
    for family in present.filter_map(|rule| Family::from_number(rule.family)) {
        record(family)?;
    }
    for (chain, side, cidr) in firewall.missing_accept_rules(cluster_cidrs) {
        // An earlier `RETURN` or `goto` may bypass our rule; a second copy would not help.
        let wanted = match side {
            Side::Source => Condition::Source(cidr.trunc()),
            Side::Destination => Condition::Destination(cidr.trunc()),
        };
        let mut ours = firewall
            .rules
            .iter()
            .filter(|rule| is_ours(rule) && rule.is_of(&chain));
        if ours.any(|rule| rule.conditions.contains(&wanted)) {
            continue;
        }
        let family = family_of(cidr.addr());
        let field = match side {
            Side::Source => Field::SourceAddress(family),
            Side::Destination => Field::DestinationAddress(family),
        };
        let rule = Rule::new()
            .with(in_network(field, cidr, true))
            .with([Expr::Counter]);
        let mut batch = Batch::new(Table::new(family, TABLE));
        batch.push(Command::AddRule {
            chain: chain.name,
            rule: rule.verdict(Verdict::Accept).comment(COMMENT),
        });
        record(family)?;
        Connection::open()?.commit(&batch)?;
        tracing::info!(%cidr, ?side, "added an accept rule to the iptables FORWARD chain, whose policy is DROP");
    }
    Ok(())
}

/// Deletes the rules with this comment.
pub(crate) fn remove(table: &Table, comment: &str) -> Result<(), Error> {
    let mut kernel = Connection::open()?;
    let mut batch = Batch::new(table.clone());
    for rule in kernel.rules_of(table)? {
        if rule.comment.as_deref() == Some(comment) {
            batch.push(Command::DeleteRule {
                chain: rule.chain,
                handle: rule.handle,
            });
        }
    }
    kernel.commit(&batch)
}
