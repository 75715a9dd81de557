/** Drives table comparisons: repairs of local capture gaps, responses to other nodes' repairs, and verification. */
import type { Clock } from "../../core/runtime_interface.ts";
import type { ControlEvent } from "../apply/control_events.ts";
import { Answers } from "./gap_responder.ts";
import { GapFiller } from "./gap_repair.ts";
import { Pieces } from "./chunk_exchange.ts";
import type { Between, Surroundings } from "./context.ts";
import { Verification, type VerificationPlan } from "./verification.ts";

export class Compare {
  private readonly pieces: Pieces;
  private fillers: readonly GapFiller[] = [];
  private readonly answers: Answers;

  /**
   * @param random Returns a number from 0 to 1.
   * @param wake Called when `step` has new work.
   */
  constructor(private readonly node: Surroundings, random: () => number, wake: () => void) {
    this.answers = new Answers(node, random);
    this.pieces = new Pieces(node, wake);
  }

  /** Restarts the gap repairs and the response in progress. Call this after a schema change or a new capture gap. */
  restart(): void {
    this.fillers = this.node.gaps().map((gap) => new GapFiller(gap, this.node));
    this.answers.restart();
  }

  /** Handles the completion of a table's repair, by this node or another node. */
  private settled(table: string): void {
    const left = this.node.gaps();
    this.fillers = this.fillers.filter(({ gap }) => left.some(({ id, shard }) => id === gap.id && shard === gap.shard));
    for (const filler of this.fillers) if (filler.gap.table === table) filler.reconsider();
  }

  /** The tables that were recreated empty on this node while another node still has rows in them. */
  get undecided(): string[] {
    return [...new Set(this.fillers.filter(({ isUndecided }) => isUndecided).map(({ gap }) => gap.table))];
  }

  handleEvent(event: ControlEvent): void {
    switch (event.kind) {
      case "repair request":
        return this.answers.ask({ question: event.question, content: event.content, digests: event.digests });
      case "repair response":
        this.answers.answered(event.answer.id);
        for (const filler of this.fillers) filler.answered(event.answer, event.frame);
        return;
      case "repair finished":
        return this.settled(event.table);
      case "verification":
        return this.pieces.noted(event.shard, event.origin, event.note);
    }
  }

  verification(plan: VerificationPlan, clock: Clock): Verification {
    return new Verification({ node: this.node, pieces: this.pieces, clock }, plan);
  }

  /** Performs one unit of work. Returns the time until the next call is due, in milliseconds. */
  step(now: number, between: Between): number {
    const pauses = [this.pieces.step(now, between), this.answers.step(now)];
    // Repair one table at a time. If all tables were replaced at once, a step for each would take too long.
    for (const filler of this.fillers) {
      const pause = filler.step(now);
      if (pause <= 0) return 0;
      pauses.push(pause);
    }
    return Math.min(...pauses);
  }
}
