// Usage: node client.cjs ENDPOINT. The SDK verifies the digest of each body.
const assert = require("node:assert/strict");
const { SQS, QueueDoesNotExist, paginateListQueues } = require("@aws-sdk/client-sqs");

async function main(endpoint) {
  assert.match(endpoint, /^http:\/\/127\.0\.0\.1:/);
  const sqs = new SQS({ endpoint });
  const MessageAttributes = {
    size: { DataType: "Number.int", StringValue: "42" },
    raw: { DataType: "Binary", BinaryValue: new Uint8Array([0, 255]) },
  };
  const bodies = ["first", "grüße 😀", '<a b="c">\r\n'];
  const urls = [];
  for (const [QueueName, Attributes] of [["js", {}], ["js.fifo", { FifoQueue: "true", ContentBasedDeduplication: "true" }]]) {
    const { QueueUrl } = await sqs.createQueue({ QueueName, Attributes });
    urls.push(QueueUrl);
    const [first, ...Entries] = bodies.map((MessageBody, n) => ({ Id: `${n}`, MessageBody, MessageGroupId: "g", MessageAttributes }));
    await sqs.sendMessage({ QueueUrl, ...first });
    await sqs.sendMessageBatch({ QueueUrl, Entries });
    const { Messages } = await sqs.receiveMessage({ QueueUrl, MaxNumberOfMessages: 10, WaitTimeSeconds: 20, MessageAttributeNames: ["All"] });
    assert.deepEqual(Messages.map((one) => one.Body), bodies);
    assert.deepEqual(Messages[2].MessageAttributes, MessageAttributes);
    await sqs.changeMessageVisibility({ QueueUrl, ReceiptHandle: Messages[0].ReceiptHandle, VisibilityTimeout: 600 });
    const handles = [...Messages, { ReceiptHandle: "wrong" }].map(({ ReceiptHandle }, n) => ({ Id: `${n}`, ReceiptHandle }));
    const { Successful, Failed } = await sqs.deleteMessageBatch({ QueueUrl, Entries: handles });
    assert.deepEqual([Successful.length, Failed[0].Code], [3, "ReceiptHandleIsInvalid"]);
    assert.equal((await sqs.receiveMessage({ QueueUrl })).Messages, undefined);
  }
  const listed = [];
  for await (const page of paginateListQueues({ client: sqs, pageSize: 1 }, { QueueNamePrefix: "js" })) {
    listed.push(...page.QueueUrls);
  }
  assert.deepEqual(listed, urls);
  await assert.rejects(sqs.getQueueUrl({ QueueName: "absent" }), QueueDoesNotExist);
  const stranger = new SQS({ endpoint, credentials: { accessKeyId: process.env.AWS_ACCESS_KEY_ID, secretAccessKey: "wrong" } });
  await assert.rejects(stranger.listQueues({}), { name: "SignatureDoesNotMatch" });
  console.log("ok");
}

main(process.argv[2]);
