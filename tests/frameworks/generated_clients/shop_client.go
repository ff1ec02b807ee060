// Calls the agents of shop.py through the generated package api. It panics at the first wrong result.
package main

import (
	"bank/api"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"reflect"
	"strings"
)

const large = int64(1<<62 + 1)

var (
	client *api.APIClient
	ctx    = context.WithValue(context.Background(), api.ContextAccessToken, os.Getenv("OPERATOR_TOKEN"))
)

func must[T any](result T, _ *http.Response, err error) T {
	var failure *api.GenericOpenAPIError
	if errors.As(err, &failure) {
		panic(fmt.Sprintf("%v: %s", err, failure.Body()))
	} else if err != nil {
		panic(err)
	}
	return result
}

func expect(actual, expected any) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("got %#v, expected %#v", actual, expected))
	}
}

func toTill(message api.MessageTill) api.ApiSendToTillRequest {
	return client.TillAPI.SendToTill(ctx, "ann").Wait("60s").MessageTill(message)
}

func callTill(message api.MessageTill) *api.AnsweredTillReply {
	return must(toTill(message).Execute()).AnsweredTill.Reply.Get()
}

func pay(method api.InputUnion) api.MessageTill {
	return api.MessageTill{RequestTillPay: api.NewRequestTillPay("Pay", *api.NewInputPay(large, method))}
}

func refund(cents int64) api.MessageTill {
	return api.MessageTill{RequestTillRefund: api.NewRequestTillRefund("Refund", *api.NewInputRefund(cents))}
}

func severalMessagesAndUnions() {
	expect(callTill(pay(api.InputUnion{InputCard: api.NewInputCard("4242")})).OutputAccepted.Receipt, large)
	// Only its constant tells this reply from the one before.
	expect(callTill(pay(api.InputUnion{InputVoucher: api.NewInputVoucher(7)})).OutputDeclined.Receipt, int64(7))
	expect(*callTill(refund(1)).Int64, large-1)
	nothing := map[string]any{}
	expect(callTill(api.MessageTill{RequestTillClose: api.NewRequestTillClose("Close", nothing)}) == nil, true)
	ring := client.NightBellAPI.SendToNightBell(ctx, "ann").Wait("60s")
	rung := must(ring.Body(*api.NewRequestNightBellClose("Close", nothing)).Execute())
	expect(rung.AnsweredNightBell.Agent, "night-bell/ann")
}

func rejection() {
	_, _, err := toTill(refund(large + 1)).Execute()
	details := err.(*api.GenericOpenAPIError).Model().(api.Error).Error
	expect([]string{details.Code, details.GetType()}, []string{"rejected", "OverLimit"})
}

func sharedModels() {
	customer := api.NewInputCustomerCustomer(large, *api.NewInputCustomerAddress("0150"))
	returned := callTill(api.MessageTill{RequestTillCustomer: api.NewRequestTillCustomer("Customer", *customer)})
	expect(returned.OutputCustomerCustomer.Id, large)
	expect(returned.OutputCustomerCustomer.Address.GetSize(), "small")
	dog := api.InputMoveDog{Kind: api.PtrString("dog"), Tricks: api.PtrInt64(2)}
	move := api.NewInputMove(*api.NewInputMoveAddress("0150"), api.InputMovePet{InputMoveDog: &dog})
	moved := callTill(api.MessageTill{RequestTillMove: api.NewRequestTillMove("Move", *move)})
	expect(moved.OutputMove.Pet.OutputMoveDog.GetTricks(), int64(2))
}

func eachKindOfField() {
	fields := `{"ratio": 0.30000000000000004, "by_year": {"2030": 4611686018427387905}, "at": "2030-01-31T09:00:00+01:00",
		"day": "9999-12-31", "price": "12345678901234567.10", "id": "00000000-0000-0000-0000-000000000001",
		"data": "/w==", "took": "PT90S", "size": "large", "level": 2, "point": [1, "a"], "tags": ["a"], "note": null,
		"amount": 4611686018427387905, "count": 1}`
	var sent api.InputStatus
	expect(json.Unmarshal([]byte(fields), &sent), nil)
	request := client.FormAPI.SendToForm(ctx, "ann").Wait("60s").Body(*api.NewRequestFormStatus("Status", sent))
	status := must(request.Execute()).AnsweredForm.Reply
	expect(status.Ratio, 0.30000000000000004)
	expect(status.ByYear["2030"], large)
	expect(status.Price, "12345678901234567.10")
	expect(*status.Amount.Int64, large)
}

func workflows() {
	start := api.NewRequestCheckoutCheckout("checkout", *api.NewInputCheckout("bob", 5))
	start.SetToken("checkout/1")
	start.SetCall(true)
	request := client.CheckoutAPI.SendToCheckout(ctx, "1").MessageCheckout(api.MessageCheckout{RequestCheckoutCheckout: start})
	expect(must(request.Execute()).TakenMessage.Agent, "checkout/1")
	expect(must(request.Wait("60s").Execute()).AnsweredCheckout.Reply.Get().OutputAccepted.Receipt, int64(5))

	waiting := api.MessageQueue{RequestQueueQueue: api.NewRequestQueueQueue("queue", map[string]any{})}
	expect(must(client.QueueAPI.SendToQueue(ctx, "1").MessageQueue(waiting).Wait("0s").Execute()).PendingQueue.Agent, "queue/1")
}

func search() {
	query := api.NewPostAgentsFindRequest("till")
	query.SetFields([]string{"cents"})
	page := must(client.AgentsAPI.PostAgentsFind(ctx).PostAgentsFindRequest(*query).Execute())
	expect(page.Agents[1].GetAgent(), "till/bob")
	expect(page.Agents[1].Fields["cents"], 5.0)
	expect(page.TakenAtMs > 1<<32, true)
	expect(must(client.StatusAPI.GetStatus(ctx).Execute()).GetQuorum(), true)
}

// The client refuses a key that the document lacks, so this also checks the document against each list and view.
func everyPlainGet() {
	services := reflect.ValueOf(client).Elem()
	var problems []string
	for index := range services.NumField() {
		if !services.Type().Field(index).IsExported() {
			continue
		}
		service := services.Field(index)
		for number := range service.NumMethod() {
			name, method := service.Type().Method(number).Name, service.Method(number)
			isPlainGet := strings.HasPrefix(name, "Get") && !strings.HasSuffix(name, "Execute") && method.Type().NumIn() == 1
			if !isPlainGet || name == "GetEvents" { // that one never ends
				continue
			}
			results := method.Call([]reflect.Value{reflect.ValueOf(ctx)})[0].MethodByName("Execute").Call(nil)
			response := results[1].Interface().(*http.Response)
			if err := results[2].Interface(); err != nil && response != nil && response.StatusCode == http.StatusOK {
				problems = append(problems, fmt.Sprint(name, ": ", err))
			}
		}
	}
	expect(problems, []string(nil))
}

func main() {
	settings := api.NewConfiguration()
	settings.Servers = api.ServerConfigurations{{URL: os.Getenv("API_URL")}}
	client = api.NewAPIClient(settings)
	severalMessagesAndUnions()
	rejection()
	sharedModels()
	eachKindOfField()
	workflows()
	search()
	everyPlainGet()
}
