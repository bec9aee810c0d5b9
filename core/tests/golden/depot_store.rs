//! The commands of a depot in an object store.

use gpun_core::{
    Command, Digest, TimeMs,
    command::{Act, Identity},
    depot::{CatalogOwner, DepotEvent, ManifestName, StoreClaim},
};

pub(super) fn commands() -> Vec<Command> {
    let claim = StoreClaim::after(None, 2, 77, TimeMs(5002)).in_new_epoch();
    let manifest = ManifestName::new(claim.term, 1, claim.epoch, Digest([3; 32]));
    let events = [
        DepotEvent::ClaimStore(claim),
        DepotEvent::Commit(CatalogOwner::Images, manifest),
        DepotEvent::Commit(CatalogOwner::User(1005), manifest),
    ];
    events.map(|event| Command::Act { who: Identity::ROOT, act: Act::Depot(event) }).into()
}
