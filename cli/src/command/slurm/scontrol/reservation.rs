//! Creates, updates and deletes reservations for `scontrol`.

use gpun_compat::{
    names::error::{self, Operation},
    scontrol::reservation_keys::{self, ReservationUpdate},
};
use gpun_proto::{
    core::{Outcome, Refusal, command::Act},
    quick::BlockingClient,
};

use super::fail;
use crate::{controller, out::Out, slurm};

/// Slurm prints this after a refusal that the reservation's partition may have caused.
const PARTITION_NOTE: &str = "Note, unless nodes are directly requested a reservation must exist in a single partition.\n\
                              If no partition is requested the default partition is assumed.";

/// Runs `scontrol create` or `scontrol delete`, as `keyword` says.
pub(super) fn run(keyword: &str, words: &[String], out: &mut Out) -> u8 {
    let Some((first, rest)) = words.split_first() else {
        return fail(&format!("too few arguments for {keyword} keyword"));
    };
    let (entity, value) = first.split_once('=').map_or((first.as_str(), None), |(key, value)| (key, Some(value)));
    let is_reservation = entity.len() >= 3
        && "reservationname".get(..entity.len()).is_some_and(|front| front.eq_ignore_ascii_case(entity));
    match (keyword, is_reservation, value) {
        ("create", true, None) => create(rest, out),
        // The word `reservation` may be left out if the command begins with any `KEY=VALUE`.
        ("create", _, Some(_)) if is_reservation || !rest.is_empty() => create(words, out),
        ("create", ..) => fail(&format!("scontrol: error: Invalid creation entity: {first}")),
        (_, true, Some(name)) => delete(first, name),
        (_, true, None) => match rest {
            [name] => delete(&format!("{entity} {name}"), name),
            _ => fail("too few arguments for delete keyword"),
        },
        _ => fail(&format!("Invalid deletion entity: {first}")),
    }
}

fn create(words: &[String], out: &mut Out) -> u8 {
    let zone = crate::zone::local();
    let reservation = match reservation_keys::create(words, &slurm::context(&zone)) {
        Ok(reservation) => reservation,
        Err(text) => return fail(&text),
    };
    let names_no_nodes = reservation.nodes.is_empty();
    let act = Act::CreateReservation(Box::new(reservation));
    match controller::connect().and_then(|mut client| controller::act(&mut client, &act)) {
        Ok(Outcome::Reserved { name }) => {
            out.line(&format!("Reservation created: {name}"));
            0
        }
        Ok(Outcome::Refused(refusal)) => {
            let text = format!("Error creating the reservation: {}", error::of(&refusal, Operation::Change));
            let needs_note = names_no_nodes && refusal == Refusal::ReservationBusy;
            fail(&if needs_note { format!("{text}\n{PARTITION_NOTE}") } else { text })
        }
        Ok(_) => 0,
        Err(error) => slurm::failed("Error creating the reservation: ", &error),
    }
}

/// Deletes the reservation `name`. An error message repeats `as_typed`, the user's own words for it.
fn delete(as_typed: &str, name: &str) -> u8 {
    let act = Act::DeleteReservation { name: name.to_owned() };
    match controller::connect().and_then(|mut client| controller::act(&mut client, &act)) {
        Ok(Outcome::Refused(refusal)) => {
            let text = match refusal {
                Refusal::ReservationBusy => "Requested reservation is in use".to_owned(),
                other => error::of(&other, Operation::Change),
            };
            fail(&format!("delete_reservation {as_typed}: {text}"))
        }
        Ok(_) => 0,
        Err(error) => slurm::failed("delete_reservation error: ", &error),
    }
}

/// Runs `scontrol update reservation=NAME ...`.
pub(super) fn update(client: &mut BlockingClient, change: ReservationUpdate, out: &mut Out) -> u8 {
    // `Users+=` and its like change the current lists, so those must be fetched first.
    let views = if change.users.is_some() || change.accounts.is_some() {
        match controller::list_reservations(client) {
            Ok((views, _)) => views,
            Err(error) => return slurm::failed("slurm_update error: ", &error),
        }
    } else {
        Vec::new()
    };
    match controller::act(client, &change.act(&views)) {
        Ok(Outcome::Refused(refusal)) => {
            fail(&format!("slurm_update error: {}", error::of(&refusal, Operation::Change)))
        }
        Ok(_) => {
            out.line("Reservation updated.");
            0
        }
        Err(error) => slurm::failed("slurm_update error: ", &error),
    }
}
