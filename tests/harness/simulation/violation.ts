/** Reports that Marmot violated an invariant. */
export class Violation extends Error {
  override name = "Violation";
}
