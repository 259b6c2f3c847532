//! Which retained container a Pod gets, and which ones nothing will use again. Pure.

use k8s_openapi::api::core::v1::{Pod, Service};

use super::store::{Holder, Record};
use super::{REPLICAS, controller, incarnation};
use crate::pod;

/// Whether a container's holder still needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occupancy {
    InUse,
    /// The holder is being stopped.
    Ending,
    Free,
}

impl Occupancy {
    /// `holder` is the Pod as the API has it, and `phase` its worker's, which may be newer.
    pub(super) fn of(holder: Option<&Pod>, phase: Option<&str>, is_released: bool) -> Self {
        if let Some(holder) = holder.filter(|holder| !pod::is_being_deleted(holder)) {
            let phase = phase.unwrap_or(pod::phase(holder));
            // The other Pods of its Job are other replicas, and not its successors.
            let is_complete =
                phase == "Succeeded" && controller(holder).is_some_and(|owner| owner.kind == "Job");
            if !pod::is_terminal_phase(phase) || (is_complete && is_released) {
                return Self::InUse;
            }
        }
        if is_released {
            Self::Free
        } else {
            Self::Ending
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// An index into the records.
    Take(usize),
    Create,
    WaitFor(Holder),
}

pub(super) fn choose(
    wanted: &Record,
    records: &[&Record],
    occupancy: impl Fn(&Record) -> Occupancy,
) -> Choice {
    let is_own = |record: &&Record| record.is_held(&wanted.holder.uid, &wanted.container);
    if let Some(index) = records.iter().position(is_own) {
        return Choice::Take(index);
    }
    let is_ending =
        |record: &Record| record.holder != wanted.holder && occupancy(record) == Occupancy::Ending;

    // Its SQLite logs are about to come back to the databases.
    let shares_file = |record: &Record| {
        let mut files = record.files.iter();
        files.any(|file| wanted.files.iter().any(|own| own.host == file.host))
    };
    if let Some(record) = records
        .iter()
        .find(|record| shares_file(record) && is_ending(record))
    {
        return Choice::WaitFor(record.holder.clone());
    }

    let fits = |record: &Record| record.is_sibling(wanted) && record.ordinal == wanted.ordinal;
    let is_free = |record: &&Record| fits(record) && occupancy(record) == Occupancy::Free;
    if let Some(index) = records.iter().position(is_free) {
        return Choice::Take(index);
    }
    let ending = records
        .iter()
        .find(|record| fits(record) && is_ending(record));
    if let Some(record) = ending {
        return Choice::WaitFor(record.holder.clone());
    }

    // It may still have a port of the host or a device. Several replicas are replaced in turn, and run side by side anyway.
    let mut predecessors = records
        .iter()
        .filter(|record| is_recreated_as(record, wanted) && occupancy(record) != Occupancy::Free);
    match (predecessors.next(), predecessors.next()) {
        (Some(only), None) if is_ending(only) => Choice::WaitFor(only.holder.clone()),
        _ => Choice::Create,
    }
}

/// Whether both are the same container of a service, before and after a recreation. That of a `run` has no incarnation.
fn is_recreated_as(old: &Record, new: &Record) -> bool {
    let incarnations = old.incarnation.as_ref().zip(new.incarnation.as_ref());
    incarnations.is_some_and(|(old, new)| old != new)
        && (&old.namespace, &old.service, &old.container, old.ordinal)
            == (&new.namespace, &new.service, &new.container, new.ordinal)
}

/// Whether Docker would have removed a free container. `service` is its headless Service, and `records` includes it.
pub(super) fn is_obsolete(record: &Record, service: Option<&Service>, records: &[&Record]) -> bool {
    let Some(service) = service else {
        return true;
    };
    if record.incarnation != Some(incarnation(service, &record.container)) {
        return true;
    }

    let annotations = service.metadata.annotations.as_ref();
    let replicas = annotations.and_then(|all| all.get(REPLICAS)?.parse::<usize>().ok());
    let siblings = records.iter().filter(|other| other.is_sibling(record));
    replicas.is_some_and(|replicas| match record.ordinal {
        Some(ordinal) => ordinal as usize >= replicas,
        None => siblings.count() > replicas,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::retained::RECREATED_PREFIX;
    use crate::retained::sqlite::MountedFile;
    use serde_json::{Value, json};

    /// The holder's name says what has become of it.
    fn record(holder: &str) -> Record {
        Record {
            container: "web".to_owned(),
            incarnation: Some("uid/".to_owned()),
            holder: Holder {
                name: holder.to_owned(),
                uid: holder.to_owned(),
            },
            ..Record::default()
        }
    }

    fn choice(wanted: &Record, records: &[&Record]) -> Choice {
        choose(wanted, records, |record| match &*record.holder.name {
            "gone" => Occupancy::Free,
            "ending" => Occupancy::Ending,
            _ => Occupancy::InUse,
        })
    }

    #[test]
    fn a_pod_follows_its_predecessor_and_no_other_replica() {
        let [new, gone, ending, running] = ["new", "gone", "ending", "running"].map(record);
        assert_eq!(choice(&new, &[&gone, &new]), Choice::Take(1));
        assert_eq!(choice(&new, &[&running, &gone]), Choice::Take(1));
        assert_eq!(choice(&new, &[&running]), Choice::Create);
        assert_eq!(
            choice(&new, &[&running, &ending]),
            Choice::WaitFor(ending.holder.clone())
        );

        let changes: [fn(&mut Record); 5] = [
            |other| other.ordinal = Some(1),
            |other| other.incarnation = None,
            |other| other.namespace.push('2'),
            |other| other.service.push('2'),
            |other| other.container.push('2'),
        ];
        for change in changes {
            let mut other = new.clone();
            change(&mut other);
            assert_eq!(choice(&other, &[&gone, &ending]), Choice::Create);
        }
    }

    #[test]
    fn a_recreated_container_starts_empty_once_its_only_predecessor_has_stopped() {
        let [mut new, gone, ending, running] = ["new", "gone", "ending", "running"].map(record);
        new.incarnation = Some("uid/2".to_owned());
        assert_eq!(
            choice(&new, &[&gone, &ending]),
            Choice::WaitFor(ending.holder.clone())
        );
        assert_eq!(choice(&new, &[&gone]), Choice::Create);
        assert_eq!(choice(&new, &[&running]), Choice::Create);
        assert_eq!(choice(&new, &[&ending, &running]), Choice::Create);
        new.service.push('2');
        assert_eq!(choice(&new, &[&ending]), Choice::Create);
    }

    #[test]
    fn a_recreated_container_waits_for_the_logs_of_its_database() {
        let [mut new, mut ending] = ["new", "ending"].map(record);
        ending.incarnation = None;
        ending.files = vec![MountedFile::default()];
        new.files = ending.files.clone();
        assert_eq!(
            choice(&new, &[&ending]),
            Choice::WaitFor(ending.holder.clone())
        );
    }

    #[test]
    fn only_a_released_pod_frees_its_container() {
        let pod = |kind: &str, phase: &str| -> Pod {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": "a", "uid": "a", "controller": true});
            let pod = json!({"metadata": {"ownerReferences": [owner]}, "status": {"phase": phase}});
            serde_json::from_value(pod).unwrap()
        };
        let of =
            |kind, phase, is_released| Occupancy::of(Some(&pod(kind, phase)), None, is_released);
        assert_eq!(of("ReplicaSet", "Running", true), Occupancy::InUse);
        assert_eq!(of("ReplicaSet", "Failed", false), Occupancy::Ending);
        assert_eq!(of("ReplicaSet", "Succeeded", true), Occupancy::Free);
        assert_eq!(of("Job", "Succeeded", true), Occupancy::InUse);
        assert_eq!(of("Job", "Failed", true), Occupancy::Free);
        assert_eq!(
            Occupancy::of(None, Some("Running"), false),
            Occupancy::Ending
        );
    }

    #[test]
    fn containers_go_with_down_a_recreation_or_fewer_replicas() {
        let goes = |record: &Record, count: usize, uid: &str, annotations: Value| {
            let service = json!({"metadata": {"uid": uid, "annotations": annotations}});
            let service = serde_json::from_value(service).unwrap();
            is_obsolete(record, Some(&service), &vec![record; count])
        };
        let mut own = record("gone");
        assert!(is_obsolete(&own, None, &[&own]));
        assert!(goes(&own, 1, "other", json!({})));
        assert!(goes(
            &own,
            1,
            "uid",
            json!({format!("{RECREATED_PREFIX}web"): "1"})
        ));
        assert!(!goes(
            &own,
            3,
            "uid",
            json!({format!("{RECREATED_PREFIX}vpn"): "1"})
        ));
        assert!(!goes(&own, 2, "uid", json!({REPLICAS: "2"})));
        assert!(goes(&own, 3, "uid", json!({REPLICAS: "2"})));
        own.ordinal = Some(2);
        assert!(goes(&own, 1, "uid", json!({REPLICAS: "2"})));
        assert!(!goes(&own, 1, "uid", json!({REPLICAS: "3"})));
    }
}
