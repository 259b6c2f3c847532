//! Which servers share the store, which of them are up, and which one leads.
//!
//! | key below `/sampan/servers/` | exists | value |
//! |---|---|---|
//! | `members/ID` | until the server is removed | its name and address |
//! | `alive/ID` | as long as its lease | a random number for its process |
//! | `leader` | as long as the leader's lease; its create revision is the term | the ID |
//! | `removed/ID` | for good | |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use sampan_store::raft::{MemberId, MemberStatus, RemoveError, Server};
use sampan_store::{Role, Term};
use serde::{Deserialize, Serialize};

use crate::client::Client;
use crate::layout::{self, SERVERS};
use crate::messages::{Compare, RangeRequest, RequestOp, TxnRequest};
use crate::{Error, EtcdOptions};

pub(crate) const LEADER: &str = "/sampan/servers/leader";
/// Revoking a predecessor's lease, registering, and standing for election.
const MAX_STEPS: usize = 3;

fn key(kind: &str, id: MemberId) -> String {
    format!("{SERVERS}{kind}/{id:016x}")
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Registration {
    name: String,
    address: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Presence {
    process: u64,
    lease: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Roster {
    members: BTreeMap<MemberId, Registration>,
    alive: BTreeMap<MemberId, Presence>,
    removed: BTreeSet<MemberId>,
    /// With its lease.
    leader: Option<(Term, u64)>,
}

impl Roster {
    pub(crate) async fn read(client: &Client) -> Result<Self, Error> {
        let mut roster = Self::default();
        for kv in client.range(RangeRequest::prefix(SERVERS)).await?.kvs {
            let name = String::from_utf8_lossy(kv.key.get(SERVERS.len()..).unwrap_or_default());
            let (kind, id) = name.split_once('/').unwrap_or((&name, ""));
            // What cannot be read is skipped: it must not stop every server.
            let number = layout::from_json::<u64>(&kv).unwrap_or_default();
            match (kind, MemberId::from_str_radix(id, 16)) {
                ("leader", _) => {
                    let term = Term {
                        number: kv.create_revision,
                        leader: number,
                    };
                    roster.leader = Some((term, kv.lease));
                }
                ("members", Ok(id)) => {
                    let registration = layout::from_json(&kv).unwrap_or_default();
                    roster.members.insert(id, registration);
                }
                ("alive", Ok(id)) => {
                    let (process, lease) = (number, kv.lease);
                    roster.alive.insert(id, Presence { process, lease });
                }
                ("removed", Ok(id)) => drop(roster.removed.insert(id)),
                _ => {}
            }
        }
        Ok(roster)
    }

    pub(crate) fn leader(&self) -> Option<Term> {
        self.leader.map(|(term, _)| term)
    }

    pub(crate) fn members(&self) -> Vec<MemberStatus> {
        let status = |(id, member): (&MemberId, &Registration)| MemberStatus {
            id: *id,
            server: Server {
                name: member.name.clone(),
                address: member.address.clone(),
                is_witness: false,
            },
            is_voter: true,
            is_leader: self.leader().is_some_and(|term| term.leader == *id),
            is_responsive: Some(self.alive.contains_key(id)),
            lag: self.alive.get(id).map(|_| 0),
            has_disk_fault: false,
        };
        self.members.iter().map(status).collect()
    }

    pub(crate) async fn remove(&self, client: &Client, id: MemberId) -> Result<(), RemoveError> {
        if self.members.keys().all(|other| *other == id) {
            return Err(RemoveError::Refused("it is the only server".to_owned()));
        }
        let changes = vec![
            RequestOp::put(&key("removed", id), ""),
            RequestOp::delete(RangeRequest::key(&key("members", id))),
        ];
        let remove = async {
            client.txn(TxnRequest::when(Vec::new(), changes)).await?;
            match self.alive.get(&id) {
                Some(presence) => client.revoke(presence.lease).await,
                None => Ok(()),
            }
        };
        remove.await.map_err(|error| match error.is_transient() {
            true => RemoveError::Store(sampan_store::Error::Unknown),
            false => RemoveError::Store(error.into()),
        })
    }
}

/// This server.
#[derive(Debug, Clone)]
struct Candidate {
    id: MemberId,
    registration: Registration,
    /// The lease is 0 before the first grant.
    presence: Presence,
    /// It has seen itself in the roster, so another process with its ID is a newer one.
    was_present: bool,
    declines: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Revoke(u64),
    Register,
    Campaign,
    Resign(Term),
    Stop(&'static str),
}

impl Candidate {
    fn term(&self, roster: &Roster) -> Option<Term> {
        let own = roster
            .leader
            .filter(|(_, lease)| *lease == self.presence.lease);
        own.map(|(term, _)| term)
    }

    fn next_step(&self, roster: &Roster) -> Option<Step> {
        if roster.removed.contains(&self.id) {
            return Some(Step::Stop(
                "it was removed from the cluster; to join again, run `sampan member rejoin`",
            ));
        }
        let present = roster.alive.get(&self.id);
        match present.filter(|other| other.process != self.presence.process) {
            Some(_) if self.was_present => {
                return Some(Step::Stop(
                    "another server runs with a copy of its data directory; run `sampan uninstall`, move the copy aside, and join again",
                ));
            }
            // This server's earlier process has died, and may still hold the leader key.
            Some(other) if other.lease != 0 => return Some(Step::Revoke(other.lease)),
            _ => {}
        }
        if present != Some(&self.presence)
            || roster.members.get(&self.id) != Some(&self.registration)
        {
            return Some(Step::Register);
        }
        match self.declines {
            true => self.term(roster).map(Step::Resign),
            false => roster.leader.is_none().then_some(Step::Campaign),
        }
    }

    async fn take(&self, step: Step, roster: &Roster, client: &Client) -> Result<(), Error> {
        let leased = |key: &str, value: u64| {
            RequestOp::put_leased(key, value.to_string(), self.presence.lease)
        };
        let (condition, changes) = match step {
            Step::Stop(reason) => {
                let reason = reason.to_owned();
                return Err(sampan_store::Error::NotMember { reason }.into());
            }
            Step::Revoke(lease) => return client.revoke(lease).await,
            Step::Register => {
                let mut changes = vec![
                    RequestOp::put(
                        &key("members", self.id),
                        layout::to_json(&self.registration),
                    ),
                    leased(&key("alive", self.id), self.presence.process),
                ];
                // A server that joins again has a new ID.
                for (id, other) in &roster.members {
                    if *id != self.id && other.name == self.registration.name {
                        changes.push(RequestOp::delete(RangeRequest::key(&key("members", *id))));
                        changes.push(RequestOp::put(&key("removed", *id), ""));
                    }
                }
                (Compare::created_at(&key("removed", self.id), 0), changes)
            }
            Step::Campaign => (
                Compare::created_at(LEADER, 0),
                vec![leased(LEADER, self.id)],
            ),
            Step::Resign(term) => (
                Compare::created_at(LEADER, term.number),
                vec![RequestOp::delete(RangeRequest::key(LEADER))],
            ),
        };
        let request = TxnRequest::when(vec![condition], changes);
        client.txn(request).await.map(drop)
    }
}

pub(crate) struct Election {
    ttl: Duration,
    candidate: Mutex<Candidate>,
    /// As of the last heartbeat.
    roster: Mutex<Roster>,
}

impl Election {
    pub(crate) fn new(options: &EtcdOptions) -> Self {
        let Server { name, address, .. } = options.server.clone();
        let candidate = Candidate {
            id: options.member,
            registration: Registration { name, address },
            presence: Presence {
                process: rand::random(),
                lease: 0,
            },
            was_present: false,
            declines: false,
        };
        Self {
            ttl: options.lease_ttl,
            candidate: Mutex::new(candidate),
            roster: Mutex::default(),
        }
    }

    fn candidate(&self) -> Candidate {
        self.candidate.lock().clone()
    }

    pub(crate) fn roster(&self) -> Roster {
        self.roster.lock().clone()
    }

    pub(crate) fn role(&self) -> Role {
        let own = self.candidate();
        let term = own.term(&self.roster.lock()).filter(|_| !own.declines);
        term.map_or(Role::Follower, Role::Leader)
    }

    pub(crate) fn set_address(&self, address: String) {
        self.candidate.lock().registration.address = address;
    }

    /// A restored snapshot may show an earlier process of this server.
    pub(crate) fn forget_registration(&self) {
        self.candidate.lock().was_present = false;
    }

    pub(crate) fn decline(&self) {
        self.candidate.lock().declines = true;
    }

    /// Renews the lease, and takes what is vacant.
    pub(crate) async fn heartbeat(&self, client: &Client) -> Result<(), Error> {
        let lease = self.candidate().presence.lease;
        if lease == 0 || !client.renew(lease).await? {
            let lease = client.grant(self.ttl).await?;
            self.candidate.lock().presence.lease = lease;
        }
        let mut roster = Roster::read(client).await?;
        for _ in 0..MAX_STEPS {
            let own = self.candidate();
            let Some(step) = own.next_step(&roster) else {
                self.candidate.lock().was_present = true;
                break;
            };
            own.take(step, &roster, client).await?;
            roster = Roster::read(client).await?;
        }
        *self.roster.lock() = roster;
        Ok(())
    }

    pub(crate) async fn resign(&self, client: &Client) -> Result<(), Error> {
        let (own, roster) = (self.candidate(), self.roster());
        match own.term(&roster) {
            Some(term) => own.take(Step::Resign(term), &roster, client).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn leave(&self, client: &Client) -> Result<(), Error> {
        client.revoke(self.candidate().presence.lease).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_replaces_its_earlier_process_and_yields_to_a_later_one() {
        let presence = |number| Presence {
            process: number,
            lease: number,
        };
        let mut own = Candidate {
            id: 1,
            registration: Registration::default(),
            presence: presence(10),
            was_present: false,
            declines: false,
        };
        let mut roster = Roster::default();
        assert_eq!(own.next_step(&roster), Some(Step::Register));
        roster.members.insert(1, Registration::default());
        roster.alive.insert(1, presence(9));
        assert_eq!(own.next_step(&roster), Some(Step::Revoke(9)));
        own.was_present = true;
        assert!(matches!(own.next_step(&roster), Some(Step::Stop(_))));

        roster.alive.insert(1, presence(10));
        assert_eq!(own.next_step(&roster), Some(Step::Campaign));
        let term = Term {
            number: 5,
            leader: 1,
        };
        roster.leader = Some((term, 9));
        assert_eq!((own.next_step(&roster), own.term(&roster)), (None, None));
        roster.leader = Some((term, 10));
        own.declines = true;
        assert_eq!(own.next_step(&roster), Some(Step::Resign(term)));
        roster.removed.insert(1);
        assert!(matches!(own.next_step(&roster), Some(Step::Stop(_))));
    }
}
