/**
 * Decodes a frame into a tagged union. The wire format identifies control messages in two ways, by the message kind and by
 * pseudo-table names, and this module hides that difference from the applier.
 */
import { CONFLICT_SHAPE } from "../../sqlite/metadata/conflicts.ts";
import type { MessageKind, TableChanges } from "../../wire/change.ts";
import {
  type Answer,
  isAnswer,
  isQuestion,
  isRange,
  type Question,
  type Range,
  readDigests,
  unpack,
} from "../../wire/gap_repair_codec.ts";
import { decodeFrame } from "../../wire/message_codec.ts";
import { decodePieceNote, type PieceNote, PIECES_SHAPE, type RestoreNote } from "../../wire/verify_codec.ts";

export type FrameItem =
  /** Changes to an application table. */
  | { readonly kind: "rows"; readonly changes: TableChanges }
  /** Conflicts that a node has recorded. */
  | { readonly kind: "conflicts"; readonly changes: TableChanges }
  /** Verification messages and restore barriers. */
  | { readonly kind: "notes"; readonly changes: TableChanges; readonly notes: readonly (PieceNote | RestoreNote)[] }
  | RepairRequest
  /** The frame can be large, so only the requesting node decodes it. */
  | { readonly kind: "repair response"; readonly answer: Answer; readonly frame: Uint8Array }
  | RepairRange;

export interface RepairRequest {
  readonly kind: "repair request";
  readonly head: Question;
  readonly digests: BigUint64Array;
}

/** Rows that a node publishes to complete its repair request. */
export interface RepairRange {
  readonly kind: "repair range";
  readonly head: Range;
  readonly tables: readonly TableChanges[];
}

export function decodeItems(kind: MessageKind, payload: Uint8Array): FrameItem[] {
  switch (kind) {
    case "changes":
      return decodeFrame(payload).map(classifyTable);
    case "question": {
      const { head, body } = unpack(payload, isQuestion);
      return [{ kind: "repair request", head, digests: readDigests(body) }];
    }
    case "answer": {
      const { head, body } = unpack(payload, isAnswer);
      return [{ kind: "repair response", answer: head, frame: body }];
    }
    case "range": {
      const { head, body } = unpack(payload, isRange);
      return [{ kind: "repair range", head, tables: decodeFrame(body) }];
    }
  }
}

/** Returns the tables and pseudo-tables that an item contains. */
export function tablesIn(item: FrameItem): readonly TableChanges[] {
  if (item.kind === "repair range") return item.tables;
  return "changes" in item ? [item.changes] : [];
}

function classifyTable(changes: TableChanges): FrameItem {
  if (changes.table === CONFLICT_SHAPE.table) return { kind: "conflicts", changes };
  if (changes.table !== PIECES_SHAPE.table) return { kind: "rows", changes };
  return { kind: "notes", changes, notes: changes.changes.flatMap((change) => decodePieceNote(change) ?? []) };
}
