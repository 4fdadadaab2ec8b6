from standardwebhooks import Webhook


def test_order_gets_a_receipt(client, batchq_jobs, send_mail):
    client.post("/orders", data={"email": "ada@example.org"})
    batchq_jobs.run_pending()
    send_mail.assert_called_once_with("ada@example.org", "Your receipt", "Thank you for order 1.")


def test_receipt_is_retried(client, batchq_jobs, send_mail):
    send_mail.side_effect = [ConnectionError, None]
    client.post("/orders", data={"email": "ada@example.org"})
    batchq_jobs.run_for("1h")
    assert send_mail.call_count == 2


def test_webhook_is_signed_with_the_endpoints_secret(web, client, batchq_jobs, httpserver):
    httpserver.expect_request("/hook").respond_with_data()
    added = web.test_cli_runner().invoke(args=["add-endpoint", f"http://127.0.0.1:{httpserver.port}/hook"])
    client.post("/orders", data={"email": "ada@example.org"})
    batchq_jobs.run_pending()

    [(request, _)] = httpserver.log
    event = Webhook(added.stdout.strip()).verify(request.data, dict(request.headers))
    assert event == {"type": "order.created", "order": 1}
