// Names each test that runs again after a failure. tests/runner repeats these lines in its summary.

import type { Reporter, TestCase, TestResult } from "@playwright/test/reporter";

export default class Retries implements Reporter {
  onTestBegin(test: TestCase, result: TestResult) {
    if (result.retry > 0) console.log(`RETRIED: ${test.titlePath().filter(Boolean).join(" › ")}`);
  }
}
