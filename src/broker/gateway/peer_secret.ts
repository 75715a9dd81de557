/**
 * Derives from the secret of --peers an invitation that never expires, and the signatures with which nodes ask each
 * other whether they have a cluster. The secret itself is neither sent nor stored. The labels are part of the protocol.
 */
import * as v from "valibot";
import { EXIT, MarmotError } from "../../core/errors.ts";
import { readText } from "../../runtime/files.ts";
import { computeHmac, type SignedMessage, signMessage, verifyMessage } from "./signed_message.ts";

/** Whoever answers at a listed address receives a signature, and can test guesses against it offline. */
const MIN_SECRET_LENGTH = 32;
const INVITATION_PREFIX = "peer.";

const questionSchema = v.object({
  /** The answer's signature depends on it, so that an earlier answer cannot be replayed. */
  nonce: v.string(),
  /** The public nkey of a member that asks whether it was forgotten. */
  key: v.optional(v.string()),
});

/** What a node without a cluster could start one from. */
const holdingsSchema = v.object({
  /** The most valuable thing in any of its databases and directories of uploads. */
  contents: v.picklist(["rows", "unreplicated data", "schema", "uploads", "nothing"]),
  /** It is "unknown" if the node's store is unreadable, and "declined" with --start-over. */
  backup: v.picklist(["found", "unknown", "declined", "none"]),
});

const answerSchema = v.variant("state", [
  v.object({
    /** A node that is "founding" has no cluster either, but may create one at any moment. */
    state: v.picklist(["none", "founding"]),
    /** It is random, and changes whenever the node has tried to join or has restarted. */
    id: v.string(),
    ...holdingsSchema.entries,
  }),
  v.object({
    state: v.literal("member"),
    /** The CA certificate of the node's gateway. */
    authority: v.string(),
    /** The cluster's ID. It is absent during the node's first start. */
    cluster: v.optional(v.string()),
    /** The cluster has revoked the question's key. */
    isRevoked: v.boolean(),
  }),
]);

export type PeerQuestion = v.InferOutput<typeof questionSchema>;
export type Holdings = v.InferOutput<typeof holdingsSchema>;
export type PeerAnswer = v.InferOutput<typeof answerSchema>;

/** @throws MarmotError (usage) if the file is unreadable or the secret is short */
export function readPeerSecret(path: string): string {
  const secret = readText(path, "--peer-secret-file").trim();
  if (secret.length >= MIN_SECRET_LENGTH) return secret;
  throw new MarmotError(
    `Cannot use the secret in ${path}: it has fewer than ${MIN_SECRET_LENGTH} characters. Generate one with ` +
      "`openssl rand -hex 32`, and give it to every node.",
    EXIT.usage,
  );
}

/** Returns the secret of the invitation that every gateway with this secret accepts. */
export function derivePeerInvitation(secret: string): string {
  return INVITATION_PREFIX + computeHmac("marmot peer invitation", secret);
}

export function isPeerInvitation(invitationSecret: string): boolean {
  return invitationSecret.startsWith(INVITATION_PREFIX);
}

export function signQuestion(question: PeerQuestion, secret: string): SignedMessage {
  return signMessage(question, deriveQuestionKey(secret));
}

/** Returns undefined unless the question comes from a node with this secret. */
export function answerQuestion(
  signed: unknown,
  secret: string,
  answer: (question: PeerQuestion) => PeerAnswer,
): SignedMessage | undefined {
  const question = verifyMessage(questionSchema, signed, deriveQuestionKey(secret));
  return question && signMessage(answer(question), deriveAnswerKey(question, secret));
}

/** Returns undefined unless a node with this secret has answered this very question. */
export function verifyAnswer(signed: unknown, question: PeerQuestion, secret: string): PeerAnswer | undefined {
  return verifyMessage(answerSchema, signed, deriveAnswerKey(question, secret));
}

function deriveQuestionKey(secret: string): string {
  return computeHmac("marmot peer question", secret);
}

function deriveAnswerKey({ nonce }: PeerQuestion, secret: string): string {
  return computeHmac(`marmot peer answer ${nonce}`, secret);
}
