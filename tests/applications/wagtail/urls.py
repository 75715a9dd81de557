"""Serves Wagtail's pages, and stores a form submission for POST /issue."""
from django.http import HttpResponse
from django.urls import include, path
from django.views.decorators.csrf import csrf_exempt
from wagtail.contrib.forms.models import FormSubmission
from wagtail.models import Site


@csrf_exempt
def submit(request):
    page = Site.find_for_request(request).root_page
    return HttpResponse(FormSubmission.objects.create(page=page, form_data={"text": request.body.decode()}).pk)


urlpatterns = [path("issue", submit), path("", include("wagtail.urls"))]
